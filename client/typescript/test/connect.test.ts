import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { describe, it } from "node:test";
import { connect } from "../src/index.js";
import { Link } from "../src/link.js";
import { Cable, client, fails, given, intercept, outcome } from "./support.js";

const secure = given("SECURE_URL");
const token = given("TOKEN");
const pem = (name: string) => readFileSync(`${given("PKI")}/${name}`);
const tls = { ca: pem("ca.pem") };

describe("connect", { concurrency: true }, () => {
  it("publishes and works over TLS with a token", async (t) => {
    const db = await client(t, secure, { tls, token: `${token}\n` });
    await db.createTopic("secret");
    await db.publish("secret", { id: "a", json: 1 });
    db.worker("secret", "g", () => undefined);
    await outcome(db, "secret", "a", "acked");
  });

  it("logs in with a certificate, and names a missing grant", async (t) => {
    const identity = { ...tls, cert: pem("app.pem"), key: pem("app.key") };
    const db = await client(t, secure, { tls: identity });
    const error = await fails(db.createTopic("other"), "auth");
    assert.equal(error.status, 403);
    assert("needs" in error.details);
  });

  it("sends no token beyond loopback without TLS", () => {
    for (const host of ["n1", "192.0.2.1", "127.0.0.1.example", "[2001:db8::1]"]) {
      assert.throws(() => new Link(`http://${host}:8080`, token), /could read a token/);
    }
  });

  it("sends a token without TLS on loopback, or through a mesh", () => {
    for (const host of ["localhost", "127.1", "[0:0::1]"]) {
      assert.doesNotThrow(() => new Link(`http://${host}:8080`, token));
    }
    assert.doesNotThrow(() => new Link("http://n1:8080", token, "external"));
  });

  it("refuses a missing token", async () => {
    await fails(connect(secure, { tls }), "auth", /give token/);
  });

  it("refuses a wrong token", async () => {
    await fails(connect(secure, { tls, token: "a-token-of-nobody-at-all" }), "auth");
  });

  it("refuses a certificate of an unknown authority", async () => {
    await fails(connect(secure, { token }), "tls", /check tls.ca/);
  });

  it("explains a port that requires TLS", async () => {
    await fails(connect(secure.replace("https", "http")), "protocol", /use https/);
  });

  it("explains the port of the native protocol", async () => {
    await fails(connect(`http://${given("NATIVE")}`), "protocol", /HTTP port/);
  });

  it("refuses arguments that cannot work", async () => {
    await fails(connect("127.0.0.1:9000"), "invalid_argument", /such as http:/);
    await fails(connect([]), "invalid_argument", /give the URL/);
    await fails(connect(secure.replace("//", "//ann:pw@")), "invalid_argument", /^((?!pw).)*$/);
    await fails(connect(secure, { tls: { ca: "ca.pem" } }), "invalid_argument", /contents/);
    await fails(connect(given("URL"), { tls }), "invalid_argument", /https/);
    await fails(connect(secure, { tls, token: "" }), "invalid_argument", /token/);
  });

  for (const [urls, prefer, does] of [
    [1, undefined, "waits for the start of its only node"],
    [2, "wait=0", "declines to wait for a start if it has another node"],
  ] as const) {
    it(does, async (t) => {
      const sent = new Set<unknown>();
      const server = http.createServer((request, response) => {
        sent.add(request.headers.prefer);
        response.writeHead(401, { connection: "close" }).end();
      });
      t.after(() => server.close());
      await once(server.listen(0, "127.0.0.1"), "listening");
      const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
      await assert.rejects(connect(Array<string>(urls).fill(url), { timeout: "2s" }));
      assert.deepEqual([...sent], [prefer]);
    });
  }

  it("skips a node that is down", async (t) => {
    const cable = await Cable.lay();
    cable.cut();
    const db = await client(t, `${cable.url}, ${given("URL")}`);
    assert(Array.isArray(await db.topics()));
  });

  it("tries each node once if all are down", async () => {
    const cable = await Cable.lay();
    cable.cut();
    const message = /^http:\/\/127\.0\.0\.1.*; start a node with chronos-node/;
    await fails(connect([cable.url, cable.url]), "connection_lost", message);
    assert.equal(cable.requests("whoami"), 2);
  });

  it("gives up on a silent node", async () => {
    const cable = await Cable.lay();
    cable.state = "silent";
    assert((await fails(connect(cable.url, { timeout: "100ms" }), "timeout")).retryable);
  });

  for (const level of ["8", ""]) {
    it(`refuses a cluster whose feature level is "${level}"`, async () => {
      let requests = 0;
      const url = await intercept({ "chronos-feature-level": level }, () => {
        requests += 1;
        return Promise.resolve(undefined);
      });
      const error = await fails(connect(url), "protocol", /too old.*upgrade finalize/);
      assert(!error.retryable);
      assert(requests <= 2, `${requests} requests`); // A slow one gets an extra try.
    });
  }

  it("accepts a proxy that drops the feature level", async (t) => {
    const headers = { "chronos-feature-level": "", via: "1.1 proxy" };
    await client(t, await intercept(headers, () => Promise.resolve(undefined)));
  });

  it("refuses calls after close", async (t) => {
    const db = await client(t);
    await db.close();
    await fails(db.publish("t", { json: 1 }), "closed");
  });
});

it("publishes at once after a freeze in which its connection was forgotten", async (t) => {
  const cable = await Cable.lay();
  const db = await client(t, cable.url);
  await db.createTopic("thawed");
  cable.forget();
  const now = Date.now.bind(Date);
  t.mock.method(Date, "now", () => now() + 15_000);
  // A replacement gets no extra try, so only a wait on the forgotten connection would repeat it.
  await db.publish("thawed", { id: "a", json: 1 }, { replace: true });
  assert.equal(cable.requests("batch"), 1);
});
