import { ask } from "./api.js";
import { element } from "./element.js";
import { duration } from "./text.js";
const FIRST_MILLIS = 1000;
const INTERVAL_MILLIS = 5000;
const SHORTEST_MILLIS = 60 * 1000;
const SHOWN_MILLIS = 10 * 60 * 1000;
const WIDTH_MAX = 720;
const HEIGHT = 150;
const BOTTOM = 20;
const LEFT = 52;
export class Latency {
    element = element("div", {}, element("p", { class: "quiet" }, "Measuring…"));
    before = new Map();
    points = new Map();
    constructor() {
        void this.repeat();
    }
    async repeat() {
        await this.measure();
        setTimeout(() => void this.repeat(), this.points.size === 0 && this.before.size > 0 ? FIRST_MILLIS : INTERVAL_MILLIS);
    }
    async measure() {
        let all;
        try {
            all = await ask("/api/syncs", {});
        }
        catch {
            return;
        }
        const at = Date.now();
        for (const { member, buckets } of all) {
            const before = this.before.get(member);
            this.before.set(member, new Map(buckets));
            if (!before)
                continue;
            const points = this.points.get(member) ?? [];
            points.push({
                at,
                millis: percentile(buckets.map(([limit, count]) => [limit, count - (before.get(limit) ?? 0)])),
            });
            this.points.set(member, points.filter((point) => point.at > at - SHOWN_MILLIS));
        }
        this.draw(at, all.length);
    }
    draw(now, members) {
        if (members === 0) {
            const text = "The members do not serve their metrics at their client URLs.";
            this.element.replaceChildren(element("p", { class: "quiet" }, text));
            return;
        }
        if (this.points.size === 0)
            return;
        const most = Math.max(1, ...[...this.points.values()].flat().map((point) => point.millis ?? 0));
        const first = Math.min(...[...this.points.values()].map((points) => points[0]?.at ?? now));
        const span = Math.max(now - first, SHORTEST_MILLIS);
        const width = Math.min(this.element.clientWidth || WIDTH_MAX, WIDTH_MAX);
        const x = (at) => LEFT + (width - 3 - LEFT) * (1 - (now - at) / span);
        const y = (millis) => (HEIGHT - BOTTOM) * (1 - millis / (most * 1.1));
        const plot = shape("svg", { viewBox: `0 0 ${width} ${HEIGHT}`, class: "plot", "aria-hidden": "true" });
        for (const millis of [0, most / 2, most]) {
            plot.append(shape("line", { x1: LEFT, x2: width, y1: y(millis), y2: y(millis), class: "grid" }));
            plot.append(shape("text", { x: 0, y: y(millis) + 4 }, `${shown(millis)} ms`));
        }
        for (const back of [span, span / 2]) {
            const text = `${duration(Math.round(back / 1000))} ago`;
            plot.append(shape("text", { x: x(now - back), y: HEIGHT - 3 }, text));
        }
        const legend = [];
        let line = 0;
        for (const [member, points] of this.points) {
            const known = points.filter((point) => point.millis !== undefined);
            const path = known.map((point) => `${x(point.at).toFixed(1)},${y(point.millis ?? 0).toFixed(1)}`).join(" ");
            plot.append(shape("polyline", { points: known.length === 1 ? `${path} ${path}` : path, class: `line-${line % 5}` }));
            const last = points.at(-1)?.millis;
            const value = last === undefined ? "no writes now" : `${shown(last)} ms`;
            legend.push(element("li", { class: `line-${line % 5}` }, `${member}: ${value}`));
            line += 1;
        }
        this.element.replaceChildren(plot, element("ul", { class: "legend", "aria-label": "Latest values" }, ...legend));
    }
}
const shown = (millis) => (millis < 10 ? millis.toFixed(1) : String(Math.round(millis)));
function shape(name, properties, text = "") {
    const made = document.createElementNS("http://www.w3.org/2000/svg", name);
    for (const [property, value] of Object.entries(properties))
        made.setAttribute(property, String(value));
    made.textContent = text;
    return made;
}
function percentile(buckets) {
    const all = buckets.at(-1)?.[1] ?? 0;
    if (all <= 0)
        return undefined;
    const wanted = all * 0.99;
    let [lower, below] = [0, 0];
    for (const [limit, count] of buckets) {
        const upper = Number(limit.replace("+Inf", "Infinity"));
        if (count >= wanted) {
            if (!Number.isFinite(upper))
                return lower * 1000;
            return (lower + ((upper - lower) * (wanted - below)) / (count - below)) * 1000;
        }
        [lower, below] = [upper, count];
    }
    return undefined;
}
