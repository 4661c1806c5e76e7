import { element, messageOf, problem } from "./element.js";
import { duration, time } from "./text.js";
const PAUSE_MILLIS = 2000;
const PAUSE_FACTOR = 5;
const PAUSE_MAX_MILLIS = 60_000;
const STALE_MILLIS = 5000;
const texts = new WeakMap();
function tick(ticking) {
    const text = texts.get(ticking)?.() ?? "";
    if (ticking.textContent !== text)
        ticking.textContent = text;
}
setInterval(() => document.querySelectorAll("[data-ticks]").forEach(tick), 500);
export function ticking(node, text) {
    node.setAttribute("data-ticks", "");
    texts.set(node, text);
    tick(node);
    return node;
}
export const secondsSince = (at) => Math.floor((Date.now() - at) / 1000);
export function loading() {
    const start = Date.now();
    const timeoutText = () => `The cluster has not responded for ${duration(secondsSince(start))}.`;
    return ticking(element("p", { class: "quiet" }, ""), () => Date.now() - start < STALE_MILLIS ? "Loading…" : timeoutText());
}
export function pause(millis, signal) {
    return new Promise((resolve) => {
        const done = new AbortController();
        const end = () => {
            clearTimeout(timer);
            done.abort();
            resolve();
        };
        const timer = setTimeout(() => {
            if (document.hidden)
                document.addEventListener("visibilitychange", end, { signal: done.signal });
            else
                end();
        }, millis);
        signal.addEventListener("abort", end, { signal: done.signal });
    });
}
export class Age {
    readAt;
    error = "";
    element = ticking(element("p", { class: "age" }), () => this.text());
    read(at = Date.now()) {
        [this.readAt, this.error] = [at, ""];
        tick(this.element);
    }
    failed(error) {
        this.error = messageOf(error);
    }
    get isStale() {
        return this.readAt !== undefined && Date.now() - this.readAt > STALE_MILLIS;
    }
    text() {
        if (this.readAt === undefined || !(this.isStale || this.error))
            return "";
        return `As of ${time(this.readAt)}, ${duration(secondsSince(this.readAt))} ago. ${this.error}`;
    }
    async follow(refresh, signal, minPause = PAUSE_MILLIS) {
        while (!signal.aborted) {
            const start = Date.now();
            let wait = minPause;
            try {
                if ((await refresh()) !== false)
                    this.read();
                wait = Math.max(minPause, Math.min(PAUSE_FACTOR * (Date.now() - start), PAUSE_MAX_MILLIS));
            }
            catch (error) {
                this.failed(error);
                wait = PAUSE_MILLIS;
            }
            await pause(wait, signal);
        }
    }
}
const FOCUSABLE = "a, button, input, [tabindex]";
export function hasSelection(parent) {
    const selection = getSelection();
    return selection?.isCollapsed === false && parent.contains(selection.anchorNode);
}
export function redraw(parent, draw) {
    const controls = () => [...parent.querySelectorAll(FOCUSABLE)];
    const tables = () => [...parent.querySelectorAll(".wide")];
    const index = controls().indexOf(document.activeElement);
    const scrolled = tables().map((table) => table.scrollLeft);
    draw();
    for (const [at, table] of tables().entries())
        if (scrolled[at])
            table.scrollLeft = scrolled[at];
    if (index >= 0)
        controls()[index]?.focus({ preventScroll: true });
}
export function update(parent, children) {
    const isSame = (child, at) => child.isEqualNode(parent.children[at] ?? null);
    if (children.length === parent.childElementCount && children.every(isSame))
        return true;
    if (hasSelection(parent))
        return false;
    redraw(parent, () => parent.replaceChildren(...children));
    return true;
}
export function section(title, load, signal, pauseMillis) {
    const body = element("div", {}, loading());
    const age = new Age();
    let hasContent = false;
    const refresh = async () => {
        try {
            const isShown = update(body, await load());
            hasContent = true;
            return isShown;
        }
        catch (error) {
            if (!hasContent)
                update(body, [problem(error)]);
            throw error;
        }
    };
    void age.follow(refresh, signal, pauseMillis);
    return element("section", {}, element("h2", {}, title), age.element, body);
}
