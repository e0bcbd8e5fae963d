import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.List;

/** Publishes with java.net.http, which offers h2c with each request. */
class Publish {
  public static void main(String[] args) throws Exception {
    var client = HttpClient.newHttpClient();
    var event = BodyPublishers.ofString(args[1]);
    for (var body : List.of(event, BodyPublishers.fromPublisher(event))) {
      var request = HttpRequest.newBuilder(URI.create(args[0]));
      request.header("content-type", "application/json").POST(body);
      System.out.print(client.send(request.build(), BodyHandlers.ofString()).body());
    }
  }
}
