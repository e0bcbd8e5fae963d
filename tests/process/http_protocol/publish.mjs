// Publishes with fetch.
const [url, event] = process.argv.slice(2);
const headers = { "content-type": "application/json" };
for (const body of [event, new Blob([event]).stream()]) {
  const response = await fetch(url, { method: "POST", headers, body, duplex: "half" });
  process.stdout.write(await response.text());
}
