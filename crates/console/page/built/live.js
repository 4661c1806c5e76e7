import { lines } from "./api.js";
import { button, element, problem, share, table } from "./element.js";
import { fromBase64, number, parse, query, show, size, toBase64 } from "./text.js";
const EVENTS = 200;
const WINDOW_SECONDS = 10;
const RATES = 12;
const WAITING = "Waiting for changes…";
export class Live {
    prefix;
    separator;
    element;
    list = element("ol", { class: "events", "aria-label": "Events, newest first" });
    rates = element("div", { class: "rates" });
    state = element("p", { class: "quiet" }, "");
    pause;
    stopped = new AbortController();
    isRunning = false;
    isWatching = false;
    waiting = [];
    counts = [new Map()];
    timer = 0;
    next = 0;
    constructor(prefix, separator) {
        this.prefix = prefix;
        this.separator = separator;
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
        this.pause = button("Pause", () => (this.isRunning ? this.stop() : void this.start()));
        this.element = element("section", { class: "live" }, element("h1", { class: "unseen" }, "Live"), element("form", { class: "bar", onsubmit: submit }, field, element("button", {}, "Watch"), this.pause, this.state), element("div", { class: "columns" }, element("div", {}, element("h2", {}, "Events"), this.list), element("div", {}, element("h2", {}, "Changes per second"), this.rates)));
    }
    async start() {
        this.stopped = new AbortController();
        this.isRunning = true;
        this.pause.textContent = "Pause";
        this.state.textContent = "Connecting…";
        this.timer = window.setInterval(() => this.draw(), 1000);
        this.drawRates();
        try {
            const body = { prefix: toBase64(this.prefix), revision: this.next };
            for await (const told of lines("/api/events", body, this.stopped.signal)) {
                if (told.revision > 0)
                    this.next = told.revision + 1;
                if (told.end !== null)
                    throw new Error(told.end);
                if (!this.isWatching)
                    this.state.textContent = WAITING;
                this.isWatching = true;
                for (const event of told.events)
                    this.take(event);
            }
            throw new Error("The watch has ended.");
        }
        catch (error) {
            if (this.stopped.signal.aborted)
                return;
            this.stop();
            this.state.replaceChildren(problem(error));
        }
    }
    stop() {
        this.isRunning = false;
        this.isWatching = false;
        this.pause.textContent = "Continue";
        this.state.textContent = "Paused. The events of the pause will follow.";
        this.stopped.abort();
        clearInterval(this.timer);
        this.draw();
    }
    take(event) {
        const key = fromBase64(event.key);
        const folder = folderOf(key, this.separator) || key;
        const second = this.counts[0];
        second?.set(folder, (second.get(folder) ?? 0) + 1);
        this.waiting.unshift({ event, at: new Date() });
        if (this.waiting.length > EVENTS)
            this.waiting.length = EVENTS;
    }
    draw() {
        const rows = this.waiting.map(({ event, at }) => {
            const what = event.is_deletion ? "deleted" : event.is_creation ? "created" : "changed";
            const href = `#/keys/${encodeURIComponent(event.key)}?tab=history&${query("", this.separator)}`;
            return element("li", { class: what }, element("time", {}, at.toLocaleTimeString("sv")), element("span", { class: "what" }, what), element("a", { href }, element("bdi", {}, show(fromBase64(event.key)))), element("span", { class: "quiet" }, event.is_deletion ? "" : size(event.bytes)));
        });
        this.waiting = [];
        this.list.prepend(...rows);
        while (this.list.childElementCount > EVENTS)
            this.list.lastElementChild?.remove();
        this.drawRates();
    }
    drawRates() {
        const common = commonFolder(this.counts.flatMap((second) => [...second.keys()]), this.separator);
        const sums = new Map();
        for (const [folder, count] of this.counts.flatMap((second) => [...second])) {
            const end = this.separator === "" ? -1 : folder.indexOf(this.separator, common.length);
            const group = end < 0 ? folder : folder.slice(0, end + this.separator.length);
            sums.set(group, (sums.get(group) ?? 0) + count);
        }
        const seconds = Math.min(this.counts.length, WINDOW_SECONDS);
        this.counts = [new Map(), ...this.counts].slice(0, WINDOW_SECONDS);
        const total = [...sums.values()].reduce((sum, count) => sum + count, 0);
        const changes = `${number(total)} ${total === 1 ? "change" : "changes"} in ${seconds} s`;
        if (this.isWatching)
            this.state.textContent = total > 0 ? changes : WAITING;
        const most = [...sums].sort((a, b) => b[1] - a[1]).slice(0, RATES);
        const rows = most.map(([group, count]) => [
            element("bdi", {}, show(group)),
            share(count, most[0]?.[1] ?? 1, (count / seconds).toFixed(1)),
        ]);
        this.rates.replaceChildren(rows.length
            ? table(["Prefix", "Per second"], rows, "Changes per second")
            : element("p", { class: "quiet" }, `Nothing has changed in the last ${WINDOW_SECONDS} seconds.`));
    }
}
function folderOf(key, separator) {
    const end = separator === "" ? -1 : key.lastIndexOf(separator);
    return end < 0 ? "" : key.slice(0, end + separator.length);
}
function commonFolder(folders, separator) {
    let common = folders[0] ?? "";
    for (const folder of folders) {
        while (!folder.startsWith(common))
            common = folderOf(common.slice(0, -1), separator);
    }
    return common;
}
