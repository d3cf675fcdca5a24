// Draws the timeline of leaders and the graphs, as SVG.

import { duration, fill, latency, nameOf, number, time } from "./text.js";

/** @import { State } from "./state.js" */

/** The timeline begins at this many elections and stalls before now. */
const TIMELINE_EVENTS = 10;

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {...(Node | string)} children
 */
function shape(tag, attributes, ...children) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, String(value));
  made.append(...children);
  return made;
}

/**
 * A band for each leader, and a mark for each time without a leader and each stall.
 * @param {Element} svg
 * @param {State} state
 * @param {number} now
 */
export function drawTimeline(svg, state, now) {
  const events = state.events.slice(0, TIMELINE_EVENTS).reverse();
  if (events.length === 0) return fill(svg, []);
  const width = svg.clientWidth;
  const first = Math.min(now - 1000, ...events.map((event) => event.end_ms - event.duration_ms));
  // Leave room for whoever led before the first event.
  const begin = events[0].previous === null ? first : first - (now - first) / 4;
  const x = (/** @type {number} */ ms) => Math.round(Math.min(1, (ms - begin) / (now - begin)) * width);
  const changes = events.filter((event) => event.kind !== "stall");
  const terms = changes.map(({ leader, end_ms: from }) => ({ leader, from }));
  terms.unshift({ leader: changes[0]?.previous ?? (changes.length ? null : state.leader), from: begin });
  const bands = terms.flatMap(({ leader, from }, index) => {
    if (leader === null) return [];
    const next = changes[index];
    const [left, name] = [x(from), nameOf(state, leader)];
    const length = Math.max(0, x(next ? next.end_ms - next.duration_ms : now) - left);
    const band = shape("rect", { x: left, y: 2, width: length, height: 24 }, shape("title", {}, `${name} leads`));
    const label = [`${name} leads`, name].find((text) => 8 * text.length + 8 < length);
    return label ? [band, shape("text", { class: "name", x: left + length / 2, y: 19, "text-anchor": "middle" }, label)] : [band];
  });
  const marks = events.map((event) => {
    const left = Math.min(x(event.end_ms - event.duration_ms), width - 3);
    const tone = event.kind === "stall" ? "warn" : "bad";
    const box = { class: tone, x: left, y: 0, width: Math.max(3, x(event.end_ms) - left), height: 28 };
    return shape("rect", box, shape("title", {}, event.summary));
  });
  const axis = [
    shape("text", { x: x(first), y: 41 }, time(first)),
    shape("text", { x: width, y: 41, "text-anchor": "end" }, "now"),
  ];
  fill(svg, [...bands, ...marks, ...axis]);
}

/**
 * A vertical axis. `height` maps a value to 0 at the bottom and 1 at the top.
 * @typedef {{ticks: number[], height: (value: number) => number, format: (value: number) => string}} Scale
 */

/**
 * From 0 to a round number.
 * @param {number[]} values
 * @returns {Scale}
 */
export function rateScale(values) {
  const highest = Math.max(2, ...values);
  const power = 10 ** Math.floor(Math.log10(highest));
  const max = power * ([1, 2, 4, 6, 8].find((factor) => factor * power >= highest) ?? 10);
  return { ticks: [0, max / 2, max], height: (value) => value / max, format: number };
}

/**
 * Logarithmic, because one election would flatten all other latencies.
 * @param {number[]} values In microseconds.
 * @returns {Scale}
 */
export function latencyScale(values) {
  const low = values.some((value) => value < 1e3) ? 2 : 3;
  const high = Math.ceil(Math.log10(Math.max(1e4, ...values)));
  const ticks = Array.from({ length: high - low + 1 }, (_, index) => 10 ** (low + index));
  return { ticks, height: (value) => Math.max(0, Math.log10(value) - low) / (high - low), format: latency };
}

/**
 * Lines with one value per second, and a mark at each election.
 * @param {Element} svg
 * @param {{classes: string, values: (number | null)[]}[]} lines Null leaves a gap.
 * @param {(values: number[]) => Scale} scale
 * @param {State} state
 * @param {number} now
 */
export function drawGraph(svg, lines, scale, state, now) {
  const [left, right, top, bottom] = [52, svg.clientWidth - 2, 14, svg.clientHeight - 18];
  const seconds = Math.max(2, lines[0].values.length);
  const positive = lines.flatMap((line) => line.values.flatMap((value) => (value ? [value] : [])));
  const { ticks, height, format } = scale(positive);
  const x = (/** @type {number} */ second) => left + ((right - left) * second) / (seconds - 1);
  const y = (/** @type {number} */ value) => bottom - (bottom - top) * height(value);
  const grid = ticks.flatMap((value) => [
    shape("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
    shape("text", { x: left - 6, y: y(value) + 4, "text-anchor": "end" }, format(value)),
  ]);
  const axis = [
    shape("text", { x: left, y: bottom + 15 }, `${duration(seconds)} ago`),
    shape("text", { x: right, y: bottom + 15, "text-anchor": "end" }, "now"),
  ];
  if (positive.length === 0) axis.push(shape("text", { x: x(seconds / 2), y: top + 30, "text-anchor": "middle" }, "No requests"));
  let labelled = Infinity;
  const elections = state.events.flatMap((event) => {
    const at = Math.min(right, x(seconds - (now - event.end_ms) / 1000));
    if (event.kind !== "election" || event.leader === null || at < left) return [];
    const mark = shape("line", { class: "bad", x1: at, x2: at, y1: 0, y2: bottom });
    const text = `${nameOf(state, event.leader)} elected`;
    if (at > labelled) return [mark];
    labelled = at - 7 * text.length;
    return [mark, shape("text", { class: "bad", x: at - 4, y: 9, "text-anchor": "end" }, text)];
  });
  const paths = lines.map(({ classes, values }) => {
    // "h0" makes a single point visible.
    const steps = values.map((value, second) => {
      if (value === null) return "";
      return `${(values[second - 1] ?? null) === null ? "M" : "L"}${x(second).toFixed(1)},${y(value).toFixed(1)}h0`;
    });
    return shape("path", { class: classes, d: steps.join("") });
  });
  fill(svg, [...grid, ...axis, ...elections, ...paths]);
}
