import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import { createServer, type AddressInfo } from "node:net";
import { describe, it, type TestContext } from "node:test";
import { Choice } from "../src/choice.js";
import { Link } from "../src/link.js";
import { patientLookup } from "../src/names.js";
import { performance } from "../src/timers.js";
import { Cable, client, given, until } from "./support.js";

/** Leave the first of some nodes twice. A frozen one accepts connections, and never responds. */
async function leaveTwice(t: TestContext, ...states: ("healthy" | "frozen")[]) {
  let probes = 0;
  const server = createServer((socket) => {
    probes++;
    socket.resume();
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  const frozen = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const urls = { healthy: given("URL"), frozen };
  const links = states.map((state) => new Link(urls[state], undefined, undefined));
  t.after(() => [server, ...links].forEach((one) => void one.close()));
  const choice = new Choice(links);
  choice.isProbing = true;
  for (let turn = 0; turn < 2; turn++) {
    choice.leave(0);
    await choice.search;
  }
  return { current: choice.current, probes };
}

describe("the choice of a node", () => {
  it("passes over a frozen node", async (t) => {
    assert.equal((await leaveTwice(t, "healthy", "frozen", "healthy")).current, 2);
  });

  it("stays if the only other node is frozen, and remembers that", async (t) => {
    assert.deepEqual(await leaveTwice(t, "healthy", "frozen"), { current: 0, probes: 1 });
  });
});

describe("a host name", () => {
  it("keeps its address while one lookup hangs", async (t) => {
    const lookup = patientLookup();
    const ask = () =>
      new Promise((resolve) => lookup("localhost", { family: 4 }, (_, found) => resolve(found)));
    await ask();
    const hung = t.mock.method(dns, "lookup", () => undefined);
    assert.deepEqual([await ask(), await ask()], ["127.0.0.1", "127.0.0.1"]);
    assert.equal(hung.mock.callCount(), 1);
  });

  it("keeps its address for a minute after it is said to be unknown", async (t) => {
    const lookup = patientLookup();
    const ask = () =>
      new Promise((resolve) =>
        lookup("localhost", { family: 4 }, (error, found) => resolve(error?.code ?? found)),
      );
    await ask();
    t.mock.method(dns, "lookup", (_host: string, _options: object, done: (error: object) => void) =>
      done({ code: "ENOTFOUND" }),
    );
    assert.equal(await ask(), "127.0.0.1");
    const later = performance.now() + 60_000;
    t.mock.method(performance, "now", () => later);
    assert.equal(await ask(), "ENOTFOUND");
  });
});

describe("a balancer's URL", () => {
  it("is dialled again if the first node hangs", async (t) => {
    const cable = await Cable.lay();
    cable.state = "silent";
    const connected = client(t, cable.url);
    await until(() => cable.requests("whoami"));
    cable.state = "up";
    await connected;
  });

  it("gets new connections once one has failed", async (t) => {
    const cable = await Cable.lay();
    const db = await client(t, cable.url, { timeout: "3s" });
    await Promise.all([db.topics(), db.topics(), db.topics()]);
    cable.forget();
    await assert.rejects(db.topics());
    await db.topics();
  });
});
