// How long the members need to sync their logs: each write waits for a majority of them.
//
// The members count their syncs by duration since their start. The differences between two answers give the syncs of the
// time between them.

import { ask } from "./api.js";
import { element } from "./element.js";
import { duration } from "./text.js";

interface Syncs {
  member: string;
  buckets: [string, number][];
}

interface Point {
  at: number;
  /** Milliseconds within which 99 of 100 syncs were done. None if there were no syncs. */
  millis: number | undefined;
}

const FIRST_MILLIS = 1000;
const INTERVAL_MILLIS = 5000;
/** The plot begins with the first measurement, but it covers at least the shorter and at most the longer time. */
const SHORTEST_MILLIS = 60 * 1000;
const SHOWN_MILLIS = 10 * 60 * 1000;
const WIDTH_MAX = 720;
const HEIGHT = 150;
const BOTTOM = 20;
const LEFT = 52;

/** Collects from its start to the end of the page, also while another view is open. */
export class Latency {
  readonly element = element("div", {}, element("p", { class: "quiet" }, "Measuring…"));
  private before = new Map<string, Map<string, number>>();
  private readonly points = new Map<string, Point[]>();

  constructor() {
    void this.repeat();
  }

  /** A request begins only after the one before: a browser has only six connections to the console. */
  private async repeat(): Promise<void> {
    await this.measure();
    setTimeout(
      () => void this.repeat(),
      this.points.size === 0 && this.before.size > 0 ? FIRST_MILLIS : INTERVAL_MILLIS,
    );
  }

  private async measure(): Promise<void> {
    let all: Syncs[];
    try {
      all = await ask<Syncs[]>("/api/syncs", {});
    } catch {
      return; // The list of members says what is wrong.
    }
    const at = Date.now();
    for (const { member, buckets } of all) {
      const before = this.before.get(member);
      this.before.set(member, new Map(buckets));
      if (!before) continue;
      const points = this.points.get(member) ?? [];
      points.push({
        at,
        millis: percentile(buckets.map(([limit, count]) => [limit, count - (before.get(limit) ?? 0)])),
      });
      this.points.set(
        member,
        points.filter((point) => point.at > at - SHOWN_MILLIS),
      );
    }
    this.draw(at, all.length);
  }

  private draw(now: number, members: number): void {
    if (members === 0) {
      const text = "The members do not serve their metrics at their client URLs.";
      this.element.replaceChildren(element("p", { class: "quiet" }, text));
      return;
    }
    if (this.points.size === 0) return;
    const most = Math.max(1, ...[...this.points.values()].flat().map((point) => point.millis ?? 0));
    const first = Math.min(...[...this.points.values()].map((points) => points[0]?.at ?? now));
    const span = Math.max(now - first, SHORTEST_MILLIS);
    // On a narrow screen the plot has fewer units, so that its texts keep their size.
    const width = Math.min(this.element.clientWidth || WIDTH_MAX, WIDTH_MAX);
    const x = (at: number) => LEFT + (width - 3 - LEFT) * (1 - (now - at) / span);
    const y = (millis: number) => (HEIGHT - BOTTOM) * (1 - millis / (most * 1.1));
    const plot = shape("svg", { viewBox: `0 0 ${width} ${HEIGHT}`, class: "plot", "aria-hidden": "true" });
    for (const millis of [0, most / 2, most]) {
      plot.append(shape("line", { x1: LEFT, x2: width, y1: y(millis), y2: y(millis), class: "grid" }));
      plot.append(shape("text", { x: 0, y: y(millis) + 4 }, `${shown(millis)} ms`));
    }
    for (const back of [span, span / 2]) {
      const text = `${duration(Math.round(back / 1000))} ago`;
      plot.append(shape("text", { x: x(now - back), y: HEIGHT - 3 }, text));
    }
    const legend: HTMLElement[] = [];
    let line = 0;
    for (const [member, points] of this.points) {
      const known = points.filter((point) => point.millis !== undefined);
      const path = known.map((point) => `${x(point.at).toFixed(1)},${y(point.millis ?? 0).toFixed(1)}`).join(" ");
      // The line of a single point has no length, but its round ends are drawn.
      plot.append(
        shape("polyline", { points: known.length === 1 ? `${path} ${path}` : path, class: `line-${line % 5}` }),
      );
      const last = points.at(-1)?.millis;
      const value = last === undefined ? "no writes now" : `${shown(last)} ms`;
      legend.push(element("li", { class: `line-${line % 5}` }, `${member}: ${value}`));
      line += 1;
    }
    this.element.replaceChildren(plot, element("ul", { class: "legend", "aria-label": "Latest values" }, ...legend));
  }
}

const shown = (millis: number): string => (millis < 10 ? millis.toFixed(1) : String(Math.round(millis)));

function shape(name: string, properties: Record<string, string | number>, text = ""): SVGElement {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [property, value] of Object.entries(properties)) made.setAttribute(property, String(value));
  made.textContent = text;
  return made;
}

/** The limit below which 99 of 100 syncs are, on a straight line between the limits of its bucket. */
function percentile(buckets: [string, number][]): number | undefined {
  const all = buckets.at(-1)?.[1] ?? 0;
  if (all <= 0) return undefined;
  const wanted = all * 0.99;
  let [lower, below] = [0, 0];
  for (const [limit, count] of buckets) {
    const upper = Number(limit.replace("+Inf", "Infinity"));
    if (count >= wanted) {
      if (!Number.isFinite(upper)) return lower * 1000;
      return (lower + ((upper - lower) * (wanted - below)) / (count - below)) * 1000;
    }
    [lower, below] = [upper, count];
  }
  return undefined;
}
