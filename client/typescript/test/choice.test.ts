import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import { createServer, type AddressInfo } from "node:net";
import { describe, it, type TestContext } from "node:test";
import { Choice } from "../src/choice.js";
import { Link } from "../src/link.js";
import { patientLookup } from "../src/names.js";
import { given } from "./support.js";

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
});
