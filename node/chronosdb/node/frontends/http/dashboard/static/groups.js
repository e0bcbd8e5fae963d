// Consumer groups with their lag, and one group's events, members and partitions.

import { eachTopic, get, overview, path } from "./api.js";
import { controlsCard, newGroupButton, pauseButton, pauseNotice } from "./controls.js";
import { h } from "./dom.js";
import { duration, number, plural, sum } from "./format.js";
import { lettersByGroup } from "./letters.js";
import { unfinished } from "./unfinished.js";
import {
  badge,
  card,
  counts,
  empty,
  figures,
  heading,
  link,
  linkButton,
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
  const data = await overview();
  const { topics } = data;
  const weight = (topic) => sum(Object.values(topic.lag ?? {}).map((lag) => lag + 1));
  const names = params.topic
    ? [params.topic]
    : topics.toSorted((a, b) => weight(b) - weight(a)).map(({ name }) => name);
  const found = await eachTopic(names, async (topic) => {
    const [list, letters] = await Promise.all([
      get(path`/topics/${topic}/groups`),
      lettersByGroup(params, data, topic),
    ]);
    const dead = new Map(Object.entries(letters?.by_group ?? {}));
    return list.groups.map((one) => ({
      ...one,
      topic,
      dead: dead.get(one.name) ?? (letters && !letters.more ? 0 : null),
      hasMoreDead: letters?.more,
      ...(one.mode === "kafka" && { leased: null, retrying: null }),
    }));
  });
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
    counts("In flight", "leased"),
    counts("Retrying", "retrying"),
    ["Dead", deadLink, "number"],
    counts("Lag", "lag"),
    ["", (row) => meter(row.lag, most), "fifth"],
    [
      "",
      (row) => row.mode !== "kafka" && pauseButton(row.topic, row.name, row.controls.paused),
      "actions",
    ],
  ];
  return [
    heading(
      "Consumer groups",
      "Lag counts the events that have fired and that a group has not finished.",
      topicMenu(topics, params.topic, "groups"),
      newGroupButton(topics, params.topic),
    ),
    omissions(found),
    rows.length
      ? card(plural(rows.length, "group"), muted("Highest lag first"), table(rows, columns))
      : empty("No consumer groups", "A group appears when its first consumer subscribes."),
  ];
}

function status({ unknown, members, lag, retrying, dead, controls }) {
  if (unknown) return badge(`${plural(unknown, "partition")} unavailable`, "bad");
  if (controls.paused) return badge("paused", "warn");
  if (lag && !members) return badge("no consumers", "warn");
  if (dead) return badge("dead letters", "bad");
  if (retrying) return badge("retrying", "warn");
  return members ? badge("active", "good") : badge("idle");
}

function deadLink({ topic, name, dead, hasMoreDead }) {
  if (!dead) return muted(dead ?? "–");
  return link(`${hasMoreDead ? "≥ " : ""}${number(dead)}`, "dead-letters", { topic, group: name });
}

export async function group(params) {
  const { topic, name } = params;
  const { mode, partitions, members, unknown, controls } = await get(
    path`/topics/${topic}/groups/${name}`,
  );
  const count = (column) => sum(partitions.map((row) => row[column]));
  const total = (column) => number(count(column));
  const most = highestLag(partitions);
  const hasLeases = mode !== "kafka";
  const blocked = partitions.filter((row) => row.look_ahead_full).map((row) => row.partition);
  const counted = { retrying: count("retrying"), running: count("leased") };
  return [
    heading(
      [name, " ", badge(mode)],
      ["Consumer group of ", link(topic, "groups", { topic })],
      hasLeases && linkButton("Failures", "failures", { topic }),
      linkButton("Dead letters", "dead-letters", { topic }),
      hasLeases && pauseButton(topic, name, controls.paused),
    ),
    h(
      "div.notices",
      {},
      pauseNotice(controls),
      unknown.length > 0 && notice(`Unavailable partitions are left out: ${unknown.join(", ")}.`),
      count("limited_keys") > 0 &&
        notice(`Keys whose events wait for their key's limit: ${total("limited_keys")}.`, "plain"),
      blocked.length > 0 &&
        notice(
          `The look-ahead is full in ${blocked.length > 1 ? "partitions" : "partition"} ${blocked.join(", ")}: other keys wait behind those with a backlog.`,
        ),
    ),
    figures({
      Lag: total("lag"),
      "Oldest unfinished": age(Math.max(0, ...partitions.map((row) => row.lag_ms))),
      ...(hasLeases
        ? { "In flight": total("leased"), "Waiting to retry": total("retrying") }
        : { Members: number(members.length), Partitions: number(partitions.length) }),
    }),
    h("div.story", {}, hasLeases && (await unfinished(params, counted))),
    h(
      hasLeases ? "div.pair.uneven" : "div",
      {},
      card(
        "Members",
        null,
        members.length
          ? table(members, [
              ["Host", (row) => row.host || muted("–")],
              ["Process", (row) => row.pid || muted("–")],
              [
                "Client",
                (row) => h("span", { title: `Member ${row.member || row.id}` }, row.client),
              ],
              ["Partitions", (row) => mono(row.partitions.join(", "))],
              ...(hasLeases ? [counts("In flight", "leased"), counts("Credits", "credits")] : []),
            ])
          : empty("No consumers are connected", "Fired events wait until one joins."),
      ),
      hasLeases && controlsCard(topic, name, mode, controls),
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
