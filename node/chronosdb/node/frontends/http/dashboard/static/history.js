// Charts of the last hour: rates, the share of attempts that failed, and lateness.

import { get, now } from "./api.js";
import { lineChart, linearScale, logScale, shareScale, swatch } from "./charts.js";
import { h } from "./dom.js";
import { compact, duration, percent, second, sum } from "./format.js";
import { card } from "./widgets.js";

const PERIOD_MS = 10_000;
/** Periods are joined so that a chart has at most about this many points. */
const POINTS_MAX = 90;
/** The last bound of the lateness histogram, which also stands for anything later. */
const LATENESS_MAX_MS = 3_600_000;

/** The latest response. A new period appears only every ten seconds. */
let latest = {};

export async function history(topic) {
  if (latest.topic !== topic || !(Math.abs(now() - latest.data?.now_ms) < PERIOD_MS / 2))
    latest = { topic, data: await get("/history", { topic }) };
  const { periods, complete_ms } = latest.data;
  const points = joined(periods);
  const chart = (title, lines, { scale, format, idle, keys }) => {
    if (!points.some((point) => lines[0].value(point) !== null))
      return card(title, null, h("div.idle", {}, points.length ? idle : "Measuring…"));
    keys ??= lines.map(({ name, color, value }) => key(color, name, format(value(periods.at(-1)))));
    return card(title, keys, lineChart(points, lines, scale, format));
  };
  const percentile = (name, color) => ({ name, color, value: (point) => point[`${name}_ms`] });
  const rate = (name, color) => ({
    name,
    color,
    value: (point) => (1000 * point[name]) / point.duration_ms,
  });
  const all = total(periods);
  const rates = points.map(rate("fired").value).sort((a, b) => a - b);
  const usual = Math.max(1, rates[rates.length >> 1]);
  return [
    h(
      "div.trio",
      {},
      chart(
        "Events per second",
        [rate("published", "var(--series-0)"), rate("fired", "var(--series-1)")],
        {
          // One import must not flatten an hour of ordinary traffic.
          scale: (most) => (most > 50 * usual ? logScale(most, compact) : linearScale(most)),
          format: compact,
        },
      ),
      chart("Failure rate", [{ name: "failed", color: "var(--bad)", value: failureRate }], {
        scale: shareScale,
        format: percent,
        idle: "No attempts in the last hour",
        keys: key(
          "var(--bad)",
          `${compact(all.failed)} of ${compact(all.failed + all.acked)} attempts`,
          percent(failureRate(all)),
        ),
      }),
      chart(
        "Delivery lateness",
        [percentile("p99", "var(--series-2)"), percentile("p50", "var(--series-0)")],
        {
          scale: (most) =>
            logScale(most, (ms) => (ms < 1000 ? `${ms} ms` : `${compact(ms / 1000)} s`)),
          format: latenessBound,
          idle: "No deliveries in the last hour",
        },
      ),
    ),
    complete_ms > periods[0]?.end_ms + PERIOD_MS &&
      h(
        "p.muted",
        {},
        `These charts may be too low before ${second(complete_ms)}: a node restarted or did not report, or too many topics were active.`,
      ),
  ];
}

const key = (color, name, value) => h("span.key", {}, swatch(color), name, h("b", {}, value));
const failureRate = ({ failed, acked }) => (failed + acked ? failed / (failed + acked) : null);

function joined(periods) {
  const stepMs = PERIOD_MS * Math.ceil(periods.length / POINTS_MAX);
  return [...Map.groupBy(periods, (one) => Math.ceil(one.end_ms / stepMs)).values()].map(total);
}

/** Join consecutive periods. A percentile becomes the highest among them. */
function total(periods) {
  const column = (name) => periods.flatMap((period) => period[name] ?? []);
  const highest = (name) => (column(name).length ? Math.max(...column(name)) : null);
  const counts = ["duration_ms", "published", "fired", "acked", "failed"];
  return Object.fromEntries([
    ...counts.map((name) => [name, sum(column(name))]),
    ...["end_ms", "p50_ms", "p99_ms"].map((name) => [name, highest(name)]),
  ]);
}

function latenessBound(ms) {
  if (ms === null) return "–";
  return ms < LATENESS_MAX_MS ? `≤ ${duration(ms)}` : "> 10m";
}
