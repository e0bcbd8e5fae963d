// The cluster's problems, machines and nodes, and the replicas of one topic.

import { get, path } from "./api.js";
import { h } from "./dom.js";
import { duration, number, plural, size } from "./format.js";
import {
  badge,
  card,
  counts,
  empty,
  failure,
  figures,
  heading,
  link,
  mono,
  muted,
  notice,
  table,
  toolbar,
  topicMenu,
  withCode,
} from "./widgets.js";

/** The kinds of problem that a failed node causes in every topic. */
const REPLICA_PROBLEMS = ["no_leader", "under_replicated"];
const NAMES_MAX = 12;
/** From this busy share on, a node has little time to spare. */
const BUSY_HIGH = 0.8;
const LOAD_NOTICES = ["node_overloaded", "node_slow"];

export async function cluster(params) {
  const [state, { topics }] = await Promise.all([get("/cluster"), get("/topics")]);
  const topic = params.topic ?? topics[0]?.name;
  const problems = state.problems ?? [];
  const load = (state.notices ?? []).filter((one) => LOAD_NOTICES.includes(one.kind));
  const slow = new Set(load.filter((one) => one.kind === "node_slow").map((one) => one.node));
  const nodes = state.nodes.map((node) =>
    slow.has(node.name) ? { ...node, reached: true, state: `${node.state}, slow` } : node,
  );
  const findings = [...problems, ...load];
  const health = problems.length
    ? badge(plural(problems.length, "problem"), toneOf(problems[0]))
    : badge("healthy", "good");
  return [
    heading(["Cluster ", health], `${state.cluster_id}, as seen by ${state.answered_by}`),
    h("div.notices", {}, [...Map.groupBy(findings, (one) => one.kind).values()].map(sameKind)),
    figures({
      Partitions: number(state.partitions),
      "Without a leader": number(state.leaderless),
      "Under-replicated": number(state.behind),
      "Being reassigned": number(state.moving),
    }),
    nodes.some((node) => node.machine) && card("Machines", null, machines(nodes)),
    card(
      "Nodes",
      null,
      table(nodes, [
        ["Node", (node) => h("strong", {}, node.name)],
        ["State", nodeState],
        [
          "Role",
          (node) =>
            node.name === state.leader ? "controller" : node.votes ? "voter" : "non-voter",
        ],
        ["Address", (node) => mono(node.address)],
        ["Rack", (node) => node.rack || muted("–")],
        ["Version", (node) => node.version || muted("–")],
        [
          "Heartbeat",
          (node) => (node.silent_ms === null ? muted("–") : `${duration(node.silent_ms)} ago`),
          "number",
        ],
        ["Busy", busy, "number"],
        ["Logs", (node) => bytes(node.log_bytes), "number"],
        ["Free disk", (node) => bytes(node.free_bytes), "number"],
        counts("Leads", "led"),
        counts("Replicas", "copies"),
      ]),
    ),
    card(
      "Replicas",
      topic && topicMenu(topics, topic, "cluster", "Choose a topic"),
      topic
        ? await replicas(topic, nodes).catch(failure)
        : empty("No topics", "A topic's replicas appear here."),
    ),
  ];
}

/** One row for each machine: the sums of its workers' counts, and the busiest one's share. */
function machines(nodes) {
  const rows = [...Map.groupBy(nodes, (node) => node.machine || node.name)].map(
    ([name, workers]) => {
      const known = (field) => workers.map((one) => one[field]).filter((value) => value !== null);
      const sum = (field) => known(field).reduce((total, value) => total + value, 0);
      return {
        name,
        workers,
        rack: workers[0].rack,
        busy: known("busy").length ? Math.max(...known("busy")) : null,
        log_bytes: known("log_bytes").length ? sum("log_bytes") : null,
        free_bytes: known("free_bytes").length ? Math.min(...known("free_bytes")) : null,
        led: sum("led"),
        copies: sum("copies"),
      };
    },
  );
  return table(rows, [
    ["Machine", (row) => h("strong", {}, row.name)],
    ["State", machineState],
    ["Workers", (row) => number(row.workers.length), "number"],
    ["Rack", (row) => row.rack || muted("–")],
    ["Busiest", busy, "number"],
    ["Logs", (row) => bytes(row.log_bytes), "number"],
    ["Free disk", (row) => bytes(row.free_bytes), "number"],
    counts("Leads", "led"),
    counts("Replicas", "copies"),
  ]);
}

function machineState({ workers }) {
  const down = workers.filter((node) => !node.reached).length;
  if (down === workers.length) return badge("down", "bad");
  if (down) return badge(`${plural(down, "worker")} down`, "bad");
  return nodeState(workers.find((node) => node.state !== "alive") ?? workers[0]);
}

const bytes = (count) => (count === null ? muted("–") : size(count));
const toneOf = (problem) => (problem.severity === "critical" ? "bad" : "warn");

/** Show problems of one kind. Those of many topics become one line, with links to their replicas. */
function sameKind(problems) {
  const [first] = problems;
  const title = h("strong", {}, first.kind.replaceAll("_", " "));
  if (problems.length < 2 || !REPLICA_PROBLEMS.includes(first.kind))
    return problems.map((one) =>
      notice([title.cloneNode(true), withCode(one.message)], toneOf(one)),
    );
  const links = problems
    .slice(0, NAMES_MAX)
    .map(({ topic }, i) => [i > 0 && ", ", link(topic, "cluster", { topic })]);
  const rest = problems.length > NAMES_MAX && ` and ${number(problems.length - NAMES_MAX)} more`;
  return notice([title, links, rest], toneOf(first));
}

function busy({ busy: share }) {
  if (share === null) return muted("–");
  const text = `${Math.round(100 * share)}%`;
  return share < BUSY_HIGH ? text : badge(text, "warn");
}

function nodeState({ state, reached }) {
  if (!reached) return badge(state === "alive" ? "unreachable" : state, "bad");
  return badge(state, state === "alive" ? "good" : "warn");
}

async function replicas(topic, nodes) {
  // The replica of an idle partition stays in sync for a while after its node fails.
  const down = new Set(nodes.filter((node) => !node.reached).map((node) => node.name));
  const state = (copy) =>
    down.has(copy.node) ? badge(`${copy.node}: down`, "bad") : replica(copy);
  const { partitions } = await get(path`/topics/${topic}/partitions`);
  return table(partitions, [
    ["Partition", (row) => row.partition],
    ["Leader", (row) => row.leader || badge("none", "bad")],
    ["Epoch", (row) => row.epoch],
    ["Replicas", (row) => toolbar(row.copies.map(state))],
  ]);
}

function replica({ node, in_sync, leaving, lag_bytes }) {
  const notes = [
    in_sync ? "in sync" : "out of sync",
    leaving && "leaving",
    lag_bytes && `${plural(lag_bytes, "byte")} behind`,
  ];
  return badge(`${node}: ${notes.filter(Boolean).join(", ")}`, in_sync ? "good" : "warn");
}
