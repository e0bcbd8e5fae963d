// The endpoint of apps.py, on Node's http module. Its argument is the port.

const { appendFileSync } = require("node:fs");
const { createServer } = require("node:http");
const { setTimeout: sleep } = require("node:timers/promises");

const OK = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
const RAW = {
  doubled: OK + OK,
  "no-content": "HTTP/1.1 204 No Content\r\nContent-Length: 2\r\n\r\n{}",
};

async function handle({ method, url, headers }, response) {
  if (method !== "POST") return response.writeHead(405).end();
  const way = url.slice(1);
  const isFirst = headers["chronos-attempt"] === "1";
  const isStranger = way === "login" && headers.authorization !== "Bearer letmein";
  const refusal = isStranger ? 401 : isFirst && { busy: 503, broken: 500 }[way];
  if (refusal) return response.writeHead(refusal, { "Retry-After": "1" }).end();
  for (let piece = 0; way === "streamed" && piece < 6; piece++) {
    response.write(".");
    await sleep(250);
  }
  if (response.destroyed) return;
  appendFileSync("finished", `${headers["chronos-group"]} ${headers["chronos-message-id"]}\n`);
  if (way in RAW) response.socket.write(RAW[way]);
  response.end();
}

createServer((request, response) => {
  request.resume().on("end", () => handle(request, response));
}).listen(process.argv[2], "127.0.0.1");
