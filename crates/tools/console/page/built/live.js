import { COMPACTED, retrying } from "./api.js";
import { button, element, keyLink, problem } from "./element.js";
import { Rates, watch } from "./rates.js";
import { clockTime, counted, fromBase64, parse, query, show, size } from "./text.js";
const EVENTS_MAX = 200;
const PERIOD_MILLIS = 10_000;
export class Live {
    prefix;
    separator;
    signal;
    element;
    list = element("ol", { class: "events", "aria-label": "Events, newest first" });
    rates;
    state = element("div", { class: "quiet" });
    pause;
    paused = new AbortController();
    isRunning = false;
    pending = [];
    next = 0;
    total = 0;
    constructor(prefix, separator, signal) {
        this.prefix = prefix;
        this.separator = separator;
        this.signal = signal;
        this.rates = new Rates(separator);
        const field = element("input", {
            type: "search",
            value: show(prefix),
            spellcheck: "false",
            "aria-label": "Prefix",
            placeholder: "Prefix, such as /registry/",
        });
        const submit = (event) => {
            event.preventDefault();
            location.hash = `#/live?${query(parse(field.value), separator)}`;
        };
        this.pause = button("Pause", () => (this.isRunning ? this.paused.abort() : void this.run()));
        const title = (text) => element("h2", {}, text);
        this.element = element("section", { class: "live" }, element("h1", { class: "unseen" }, "Live"), element("form", { class: "bar", onsubmit: submit }, field, element("button", {}, "Watch"), this.pause, this.state), element("div", { class: "columns" }, element("div", {}, title("Events"), this.list), element("div", {}, title("Changes per second"), this.rates.folderTable, title("Most written keys"), this.rates.keyTable)));
        void this.run();
    }
    async run() {
        this.paused = new AbortController();
        const signal = AbortSignal.any([this.signal, this.paused.signal]);
        this.isRunning = true;
        this.pause.textContent = "Pause";
        this.state.textContent = "Connecting…";
        const timer = setInterval(() => this.draw(), 1000);
        const stop = (error) => {
            this.rates.stop("Unknown, because the watch is not running.");
            this.state.replaceChildren(signal.aborted ? "Paused. Missed events appear on resume." : problem(error));
        };
        const follow = () => watch(this.prefix, this.next, (batch) => this.receive(batch), signal);
        await retrying(follow, stop, signal).catch(stop);
        clearInterval(timer);
        this.drawEvents();
        this.isRunning = false;
        this.pause.textContent = "Continue";
    }
    receive(batch) {
        if (batch.revision > 0)
            this.next = batch.revision + 1;
        this.total += batch.events.length;
        this.state.textContent = this.total > 0 ? `${counted(this.total, "change")} so far` : "Waiting for changes…";
        this.rates.count(batch);
        const at = Date.now();
        const newest = batch.events.slice(-EVENTS_MAX).map((event) => ({ event, at }));
        this.pending = [...this.pending, ...newest].slice(-EVENTS_MAX);
        if (batch.end?.status !== COMPACTED)
            return;
        this.drawEvents();
        this.list.prepend(element("li", { class: "problem" }, batch.end.error));
    }
    draw() {
        this.drawEvents();
        this.rates.draw(PERIOD_MILLIS);
    }
    drawEvents() {
        const history = query("", this.separator);
        history.set("tab", "history");
        const rows = this.pending.toReversed().map(({ event, at }) => {
            const what = event.is_deletion ? "deleted" : event.is_creation ? "created" : "changed";
            return element("li", { class: what }, event.is_replayed
                ? element("span", { class: "when quiet", title: "The watch was not running at the time." }, "time unknown")
                : element("time", { class: "when" }, clockTime(at)), element("span", { class: "what" }, what), keyLink(fromBase64(event.key), history), element("span", { class: "quiet" }, event.is_deletion ? "" : size(event.bytes)));
        });
        this.pending = [];
        this.list.prepend(...rows);
        while (this.list.childElementCount > EVENTS_MAX)
            this.list.lastElementChild?.remove();
    }
}
