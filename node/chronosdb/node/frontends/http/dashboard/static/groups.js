// Consumer groups with their lag, and one group's partitions and members.

import { eachTopic, get, overview, path } from "./api.js";
import { duration, number, plural, sum } from "./format.js";
import {
  badge,
  card,
  counts,
  empty,
  figures,
  heading,
  link,
  meter,
  mono,
  muted,
  notice,
  omissions,
  table,
  topicMenu,
} from "./widgets.js";

/** The internal group that records which dead letters were retried. */
const REDRIVE_GROUP = "chronos.redrive";

const highestLag = (rows) => Math.max(0, ...rows.map((row) => row.lag));
const age = (ms) => (ms ? duration(ms) : muted("–"));

export async function groups(params) {
  const { topics } = await overview();
  const weight = (topic) => sum(Object.values(topic.lag ?? {}).map((lag) => lag + 1));
  const names = params.topic
    ? [params.topic]
    : topics.toSorted((a, b) => weight(b) - weight(a)).map(({ name }) => name);
  const found = await eachTopic(names, async (topic) =>
    (await get(path`/topics/${topic}/groups`)).groups.map((one) => ({ ...one, topic })),
  );
  const rows = found.rows
    .filter(({ name }) => name !== REDRIVE_GROUP)
    .sort((a, b) => b.lag - a.lag);
  const most = highestLag(rows);
  const columns = [
    ["Group", ({ topic, name }) => link(name, "group", { topic, name })],
    ["Topic", (row) => row.topic],
    ["Mode", (row) => row.mode],
    ["Status", status],
    counts("Members", "members"),
    counts("Lag", "lag"),
    ["", (row) => meter(row.lag, most), "fifth"],
  ];
  return [
    heading(
      "Consumer groups",
      "Lag counts the events that have fired and that a group has not finished.",
      topicMenu(topics, params.topic, "groups"),
    ),
    omissions(found),
    rows.length
      ? card(plural(rows.length, "group"), muted("Highest lag first"), table(rows, columns))
      : empty("No consumer groups", "A group appears when its first consumer subscribes."),
  ];
}

function status({ unknown, members, lag }) {
  if (unknown) return badge(`${plural(unknown, "partition")} unavailable`, "bad");
  if (members) return badge("active", "good");
  return lag ? badge("no consumers", "warn") : badge("idle");
}

export async function group({ topic, name }) {
  const { mode, partitions, members, unknown } = await get(path`/topics/${topic}/groups/${name}`);
  const total = (column) => number(sum(partitions.map((row) => row[column])));
  const most = highestLag(partitions);
  const hasLeases = mode !== "kafka";
  return [
    heading([name, " ", badge(mode)], ["Consumer group of ", link(topic, "groups", { topic })]),
    unknown.length > 0 && notice(`Unavailable partitions are left out: ${unknown.join(", ")}.`),
    figures({
      Lag: total("lag"),
      "Oldest unfinished": age(Math.max(0, ...partitions.map((row) => row.lag_ms))),
      ...(hasLeases
        ? { "In flight": total("leased"), "Waiting to retry": total("retrying") }
        : { Members: number(members.length), Partitions: number(partitions.length) }),
    }),
    card(
      "Members",
      null,
      members.length
        ? table(members, [
            ["Client", (row) => mono(row.client)],
            ["Member", (row) => mono(row.member || String(row.id))],
            ["Partitions", (row) => mono(row.partitions.join(", "))],
            ...(hasLeases ? [counts("In flight", "leased"), counts("Credits", "credits")] : []),
          ])
        : empty("No consumers are connected", "Fired events wait until one joins."),
    ),
    card(
      "Partitions",
      null,
      table(partitions, [
        ["Partition", (row) => row.partition],
        counts(hasLeases ? "Position" : "Committed offset", "position"),
        counts("End", "end"),
        ...(hasLeases ? [counts("In flight", "leased"), counts("Retrying", "retrying")] : []),
        ["Oldest", (row) => age(row.lag_ms), "number"],
        counts("Lag", "lag"),
        ["", (row) => meter(row.lag, most), "fifth"],
      ]),
    ),
  ];
}
