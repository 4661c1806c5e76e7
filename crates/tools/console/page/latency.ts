// The chart of WAL fsync latency. Every write waits for an fsync on a majority of the members.
//
// Each member exports a cumulative histogram of fsync durations. Subtracting two samples gives the histogram for the
// interval between them.

import { update } from "./clock.js";
import { element, quiet } from "./element.js";
import { health, responds, type Sample } from "./health.js";
import { duration } from "./text.js";

interface Point {
  at: number;
  /** The p99 in milliseconds. */
  millis: number;
}

/** The chart starts at the first measurement, but its time span is clamped to these bounds. */
const SPAN_MIN_MILLIS = 60 * 1000;
const SPAN_MAX_MILLIS = 10 * 60 * 1000;
const WIDTH_MAX = 720;
const HEIGHT = 150;
const TOP = 8;
const BOTTOM = 20;
const LEFT = 60;

/** The data points by member ID. Collection continues while another tab is open. */
const points = new Map<string, Point[]>();

health.listen(({ at, members }, previous) => {
  for (const { id, metrics } of members) {
    const series = (points.get(id) ?? []).filter((point) => point.at > at - SPAN_MAX_MILLIS);
    const before = new Map(previous?.members.find((member) => member.id === id)?.metrics?.syncs);
    const since = (metrics?.syncs ?? []).map(([limit, count]): [string, number] => [
      limit,
      count - (before.get(limit) ?? count),
    ]);
    const millis = percentile(since);
    if (millis !== undefined && series.at(-1)?.at !== at) series.push({ at, millis });
    points.set(id, series);
  }
}, new AbortController().signal);

export function latency(signal: AbortSignal): HTMLElement {
  const body = element("div", {}, quiet("Measuring…"));
  const age = health.listen((sample) => update(body, draw(sample, body.clientWidth)), signal);
  const text = "The p99 latency of WAL fsync. Every write waits for an fsync.";
  return element("section", {}, element("h2", {}, "Write latency"), quiet(text), age, body);
}

function draw({ at, members }: Sample, available: number): HTMLElement[] {
  if (members.some(responds) && !members.some(({ metrics }) => metrics))
    return [quiet("The members do not serve their metrics at their client URLs.")];
  const legend = members.map((member, line) => {
    const last = points.get(member.id)?.at(-1);
    const now = last?.at === at ? `${format(last.millis)} ms` : "no recent writes";
    const value = member.metrics ? now : responds(member) ? "no metrics" : "no response";
    return element("li", { class: `line-${line % 5}` }, `${member.name || member.id}: ${value}`);
  });
  const lines = members.map(({ id }) => points.get(id) ?? []);
  // Shrink the viewBox on a narrow screen, so that the labels are not scaled down.
  const width = Math.min(available || WIDTH_MAX, WIDTH_MAX);
  const chart = lines.flat().length > 0 ? plot(lines, at, width) : "Nothing was written since this page was opened.";
  return [
    element("div", { class: "quiet" }, chart),
    element("ul", { class: "legend", "aria-label": "Latest values" }, ...legend),
  ];
}

function plot(lines: Point[][], now: number, width: number): SVGElement {
  const highest = Math.max(1, ...lines.flat().map(({ millis }) => millis * 1.1));
  const power = 10 ** Math.floor(Math.log10(highest));
  const max = power * ([1, 2, 4].find((step) => step * power >= highest) ?? 10);
  const span = Math.max(SPAN_MIN_MILLIS, ...lines.flat().map(({ at }) => now - at));
  const x = (at: number) => (LEFT + (width - 4 - LEFT) * (1 - (now - at) / span)).toFixed(1);
  const y = (millis: number) => TOP + (HEIGHT - BOTTOM - TOP) * (1 - millis / max);
  const chart = shape("svg", { viewBox: `0 0 ${width} ${HEIGHT}`, class: "plot", "aria-hidden": "true" });
  for (const millis of [0, max / 2, max]) {
    chart.append(shape("line", { x1: LEFT, x2: width, y1: y(millis), y2: y(millis), class: "grid" }));
    chart.append(shape("text", { x: 0, y: y(millis) + 4 }, `${millis} ms`));
  }
  for (const ago of [span, span / 2])
    chart.append(shape("text", { x: x(now - ago), y: HEIGHT - 3 }, `${duration(Math.round(ago / 1000))} ago`));
  for (const [line, series] of lines.entries()) {
    const coords = series.map((point) => `${x(point.at)},${y(point.millis).toFixed(1)}`);
    // Repeat the last point, so that a single point forms a zero-length line whose round caps are visible.
    chart.append(shape("polyline", { points: [...coords, coords.at(-1) ?? ""].join(" "), class: `line-${line % 5}` }));
  }
  return chart;
}

const format = (millis: number): string => (millis < 10 ? millis.toFixed(1) : String(Math.round(millis)));

function shape(name: string, properties: Record<string, string | number>, text = ""): SVGElement {
  const node = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [property, value] of Object.entries(properties)) node.setAttribute(property, String(value));
  node.textContent = text;
  return node;
}

/** Estimates the 99th percentile in milliseconds, by linear interpolation within its bucket. */
function percentile(buckets: [string, number][]): number | undefined {
  const total = buckets.at(-1)?.[1] ?? 0;
  if (total <= 0) return undefined;
  const target = total * 0.99;
  let [lower, below] = [0, 0];
  for (const [limit, count] of buckets) {
    const upper = Number(limit.replace("+Inf", "Infinity"));
    if (count >= target) {
      if (!Number.isFinite(upper)) return lower * 1000;
      return (lower + ((upper - lower) * (target - below)) / (count - below)) * 1000;
    }
    [lower, below] = [upper, count];
  }
  return undefined;
}
