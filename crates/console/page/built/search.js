import { ask } from "./api.js";
import { secondsSince, ticking } from "./clock.js";
import { button, element, keyLink, problem } from "./element.js";
import { counted, duration, fromBase64, number, parse, show, toBase64, utf8 } from "./text.js";
const MATCHES = 100;
export function searchAddress({ text, prefix, inValues, revision }) {
    const query = new URLSearchParams({ text: toBase64(text) });
    if (prefix !== "")
        query.set("prefix", toBase64(prefix));
    if (!inValues)
        query.set("names", "only");
    if (revision > 0)
        query.set("revision", String(revision));
    return `#/search?${query}`;
}
export class Search {
    wanted;
    signal;
    list = element("ol", { class: "names matches", "aria-label": "Matches" });
    bar = element("progress", { "aria-label": "Keys that were searched", value: 0 });
    state = element("span", { role: "status" });
    failure = element("div");
    control = button("Stop", () => (this.running ? this.running.abort() : void this.run()));
    running;
    began = Date.now();
    from = null;
    searched = 0;
    left = 0;
    element;
    constructor(wanted, signal) {
        this.wanted = wanted;
        this.signal = signal;
        const progress = ticking(element("span", { class: "quiet" }), () => this.progress());
        const head = element("div", { class: "bar" }, this.control, this.bar, this.state, progress);
        this.element = element("div", { class: "search" }, head, this.failure, this.list);
        void this.run();
    }
    progress() {
        const { revision } = this.wanted;
        const when = revision > 0 ? `as of revision ${number(revision)}` : `begun ${duration(secondsSince(this.began))} ago`;
        return `${number(this.searched)} of ${counted(this.searched + this.left, "key")} searched, ${when}`;
    }
    async run() {
        const { text, prefix, inValues, revision } = this.wanted;
        const enough = this.list.childElementCount + MATCHES;
        this.running = new AbortController();
        const signal = AbortSignal.any([this.signal, this.running.signal]);
        [this.control.textContent, this.state.textContent] = ["Stop", "Searching…"];
        this.failure.replaceChildren();
        let isDone = false;
        try {
            while (!isDone && this.list.childElementCount < enough) {
                const body = { text: toBase64(text), prefix: toBase64(prefix), in_values: inValues, revision, from: this.from };
                this.add(await ask("/api/search", body, signal));
                isDone = this.from === null;
            }
        }
        catch (error) {
            if (!signal.aborted)
                this.failure.replaceChildren(problem(error));
        }
        this.running = undefined;
        this.control.textContent = "Search on";
        this.control.hidden = isDone;
        const found = this.list.childElementCount;
        this.state.textContent = `${found === 1 ? "1 match" : `${number(found)} matches`}${isDone ? "." : " so far."}`;
    }
    add({ matches, searched, left, next }) {
        [this.searched, this.left, this.from] = [this.searched + searched, left, next];
        this.bar.max = Math.max(1, this.searched + left);
        this.bar.value = next === null ? this.bar.max : this.searched;
        const { revision } = this.wanted;
        const query = new URLSearchParams(revision > 0 ? { revision: String(revision) } : {});
        for (const { key, excerpt } of matches) {
            const value = excerpt !== null && element("bdi", { class: "quiet" }, excerpt || "in the value");
            this.list.append(element("li", {}, keyLink(fromBase64(key), query), value));
        }
    }
}
export function searchView(query, go, signal) {
    const [text = "", prefix = ""] = ["text", "prefix"].map((name) => fromBase64(query.get(name) ?? ""));
    const wanted = { text, prefix, inValues: !query.has("names"), revision: Number(query.get("revision") ?? 0) };
    const field = (label, value, placeholder) => element("input", { type: "search", value, spellcheck: "false", "aria-label": label, placeholder });
    const what = field("Text", text.split("\\").map(show).join("\\"), "Text, such as checkout");
    const where = field("Prefix", show(prefix), "Only below this prefix");
    const inValues = element("input", { type: "checkbox", checked: wanted.inValues });
    const onsubmit = (event) => {
        event.preventDefault();
        go(searchAddress({ ...wanted, text: utf8(what.value), prefix: parse(where.value), inValues: inValues.checked }));
    };
    const label = element("label", {}, inValues, " Also in values");
    const hint = "The console reads every key below the prefix, one page at a time. Names alone cost the cluster less.";
    return element("div", { class: "sections" }, element("h1", { class: "unseen" }, "Search"), element("form", { class: "bar", role: "search", onsubmit }, what, where, label, element("button", { class: "main" }, "Find")), text === "" ? element("p", { class: "quiet" }, hint) : new Search(wanted, signal).element);
}
