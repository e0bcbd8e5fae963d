// Bar and line charts. Bars are links, so they work with a keyboard and a screen reader.

import { h } from "./dom.js";
import { compact, number, percent, plural, second, sum } from "./format.js";

/** A line chart spans a multiple of this, so that its four ticks are whole minutes apart. */
const SPAN_STEP_MS = 240_000;

export const swatch = (color) => h("i.swatch", { style: `background:${color}` });

/** Return a scale from 0 to a round number that is at least `most`. */
export function linearScale(most) {
  const power = 10 ** Math.floor(Math.log10(Math.max(most / 4, 1)));
  const step = power * [1, 2, 3, 4, 5, 6, 8, 10].find((factor) => 4 * factor * power >= most);
  return {
    labels: [4, 3, 2, 1, 0].map((n) => compact(n * step)),
    share: (value) => value / (4 * step),
  };
}

/** Return a scale of percentages. */
export function shareScale(most) {
  const top = [0.01, 0.04, 0.1, 0.2, 0.4].find((share) => share >= most) ?? 1;
  return { labels: [2, 1, 0].map((n) => percent((n * top) / 2)), share: (value) => value / top };
}

/** Return a logarithmic scale from 1. */
export function logScale(most, label) {
  const decades = Math.max(2, Math.ceil(Math.log10(most)));
  const labels = Array.from({ length: decades + 1 }, (_, n) => label(10 ** (decades - n)));
  return { labels, share: (value) => Math.log10(Math.max(1, value)) / decades };
}

export function sparkline(values, color) {
  const most = Math.max(1, ...values);
  const d = values
    .map((value, x) => (value ? `M${x} 20v${-1 - (19 * value) / most}h.75V20z` : ""))
    .join("");
  return h(
    "svg.spark",
    { viewBox: `0 0 ${values.length} 20`, preserveAspectRatio: "none", "aria-hidden": true },
    h("path", { d, style: `fill:${color}` }),
  );
}

/** Draw stacked bars. A bucket is {title, tick, href, parts}, and a part {name, color, count}. */
export function barChart(buckets) {
  const totals = buckets.map(({ parts }) => sum(parts.map((part) => part.count)));
  const scale = linearScale(Math.max(...totals));
  const first = totals.findIndex(Boolean);
  const bars = buckets.map(({ title, href, parts }, i) => {
    if (!totals[i]) return h("a.bar");
    const rows = parts.map(({ name, color, count }) => tipRow(color, name, number(count)));
    const segments = parts.map(({ color, count }) =>
      h("i", { style: `flex:${count};background:${color}` }),
    );
    return h(
      "a.bar",
      {
        href,
        tabindex: i === first ? 0 : -1,
        "aria-label": `${title}: ${plural(totals[i], "event")}`,
      },
      h("div.stack", { style: `height:${100 * scale.share(totals[i])}%` }, segments),
      h(i < buckets.length / 2 ? "div.tip" : "div.tip.left", {}, h("strong", {}, title), rows),
    );
  });
  const ticks = buckets.map(({ tick }, i) => [tick, i / buckets.length]).filter(([tick]) => tick);
  return frame(scale, ticks, h("div.bars", { onkeydown: moveFocus }, bars));
}

/** Draw recent activity. A line is {name, color, value}, where `value(period)` may be null. */
export function lineChart(periods, lines, makeScale, format) {
  const scale = makeScale(Math.max(0, ...lines.flatMap(({ value }) => periods.map(value))));
  const nowMs = periods.at(-1).end_ms;
  const spanMs = SPAN_STEP_MS * Math.ceil((nowMs - periods[0].end_ms + 1) / SPAN_STEP_MS);
  const x = (ms) => Math.max(0, 100 - (100 * (nowMs - ms)) / spanMs);
  const paths = lines.map(({ color, value }) => {
    let [line, area, lastMs] = ["", "", null];
    for (const period of periods) {
      const startMs = period.end_ms - period.duration_ms;
      if (value(period) !== null) {
        const joins = startMs === lastMs;
        const y = 100 - 100 * scale.share(value(period));
        const step = `${x(startMs)} ${y}H${x(period.end_ms)}`;
        line += (joins ? "L" : "M") + step;
        area += `M${step}V100H${x(startMs)}z`;
      }
      lastMs = value(period) === null ? null : period.end_ms;
    }
    return [
      h("path.area", { d: area, style: `fill:${color}` }),
      h("path.line", { d: line, style: `stroke:${color}` }),
    ];
  });
  const tips = periods.map((period) => {
    const [left, right] = [x(period.end_ms - period.duration_ms), x(period.end_ms)];
    const rows = lines.map(({ name, color, value }) =>
      tipRow(color, name, value(period) === null ? "–" : format(value(period))),
    );
    return h(
      "div.point",
      { style: `left:${left}%;width:${right - left}%` },
      h(left < 50 ? "div.tip" : "div.tip.left", {}, h("strong", {}, second(period.end_ms)), rows),
    );
  });
  const ticks = [4, 3, 2, 1, 0].map((n) => [n ? `−${(n * spanMs) / 240_000}m` : "now", 1 - n / 4]);
  const box = { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": true };
  return frame(scale, ticks, [h("svg.lines", box, paths), h("div", {}, tips)]);
}

const tipRow = (color, name, value) =>
  h("div", {}, swatch(color), h("span", {}, name), h("b", {}, value));

function frame(scale, ticks, plot) {
  const grid = scale.labels.map((label) => h("div", {}, h("span", {}, label)));
  const axis = ticks.map(([text, share]) => h("span", { style: `left:${100 * share}%` }, text));
  return h(
    "div.chart",
    {},
    h("div.grid", { "aria-hidden": true }, grid),
    plot,
    h("div.ticks", { "aria-hidden": true }, axis),
  );
}

function moveFocus(event) {
  const bars = [...event.currentTarget.querySelectorAll("[href]")];
  const at = bars.indexOf(event.target);
  const next =
    bars[{ ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: bars.length - 1 }[event.key]];
  if (next && !event.altKey) {
    event.preventDefault();
    next.focus();
  }
}
