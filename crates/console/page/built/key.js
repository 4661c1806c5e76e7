import { ask } from "./api.js";
import { edit, remove } from "./change.js";
import { button, choice, copy, element, path, problem } from "./element.js";
import { History } from "./history.js";
import { number, show, size, time, toBase64 } from "./text.js";
const FORMATS = { text: "Text", json: "JSON", yaml: "YAML", hex: "Hex" };
export class KeyPane {
    subject;
    tab;
    element = element("article", { class: "key" });
    body = element("div", { class: "body" });
    shown = null;
    format = null;
    extent = { whole: false, managed: false };
    history;
    constructor(subject, tab) {
        this.subject = subject;
        this.tab = tab;
    }
    async start() {
        this.element.replaceChildren(this.heading(), element("p", { class: "quiet" }, "Loading…"));
        try {
            this.shown = await this.load(this.extent);
        }
        catch (error) {
            this.element.replaceChildren(this.heading(), problem(error));
            return;
        }
        if (!this.shown)
            this.tab = "history";
        this.draw();
    }
    load(extent) {
        const { key, revision, signal } = this.subject;
        return ask("/api/value", { key: toBase64(key), revision, format: this.format, extent }, signal);
    }
    heading() {
        const name = show(this.subject.key);
        return element("div", { class: "heading" }, element("h1", {}, ...path(name)), button("Copy key", () => void copy(name)));
    }
    draw() {
        const { shown } = this;
        const { revision } = this.subject;
        const as_of = revision ? `as of revision ${number(revision)}` : "now";
        const facts = shown
            ? [
                shown.change && `last recorded change by ${shown.change.manager}, ${time(shown.change.time)}`,
                shown.bytes === 0 ? "empty" : `${shown.view.content}, ${size(shown.bytes)}`,
                `revision ${number(shown.mod_revision)}`,
                shown.version === 1
                    ? "never changed"
                    : `changed ${shown.version === 2 ? "once" : `${number(shown.version - 1)} times`} since revision ${number(shown.create_revision)}`,
                shown.lease && `lease ${shown.lease}`,
            ]
            : [`This key does not exist ${as_of}.`];
        const tabs = [
            ["value", "Value"],
            ["history", "History"],
        ];
        const choose = (tab) => {
            this.tab = tab;
            this.drawBody();
        };
        this.element.replaceChildren(this.heading(), element("p", { class: "facts" }, ...facts.filter(Boolean).map((fact) => element("span", {}, String(fact)))), element("div", { class: "bar" }, shown && choice("Show", tabs, this.tab, choose), ...this.changes()), this.body);
        this.drawBody();
    }
    changes() {
        const { shown } = this;
        const { about, key, revision, changed } = this.subject;
        if (!about.may_write || !shown || revision !== 0)
            return [];
        const buttons = [button("Delete…", () => void remove(key, shown.mod_revision, changed), { class: "risky" })];
        if (shown.view.formats.includes("text"))
            buttons.unshift(button("Edit…", () => void edit(key, changed)));
        return buttons;
    }
    drawBody() {
        if (this.tab === "value" && this.shown) {
            this.body.replaceChildren(...this.value(this.shown));
            return;
        }
        if (!this.history) {
            this.history = new History(this.subject);
            void this.history.start();
        }
        this.body.replaceChildren(this.history.element);
    }
    async again(control) {
        const before = this.shown?.mod_revision;
        this.shown = await this.load(this.extent);
        if (this.shown?.mod_revision === before)
            this.drawBody();
        else {
            this.history = undefined;
            this.draw();
        }
        this.body.querySelector(control)?.focus();
    }
    async copyValue(view) {
        const whole = view.is_cut ? (await this.load({ ...this.extent, whole: true }))?.view : view;
        if (!whole || whole.is_cut)
            throw new Error("The whole value cannot be read. Nothing was copied.");
        await copy(whole.text);
    }
    value({ view }) {
        const formats = view.formats.map((format) => [format, FORMATS[format]]);
        const choose = (format) => {
            this.format = format;
            void this.again("[type=radio]:checked");
        };
        const extend = (extent, control) => {
            this.extent = { ...this.extent, ...extent };
            void this.again(control);
        };
        const managed = element("input", {
            type: "checkbox",
            checked: this.extent.managed,
            onchange: () => extend({ managed: managed.checked }, "[type=checkbox]"),
        });
        return [
            element("div", { class: "bar" }, formats.length > 1 && choice("Format", formats, view.format, choose), view.has_managed && view.format !== "hex" && element("label", {}, managed, " Managed fields"), view.is_cut && element("span", { class: "quiet" }, "This is only the beginning."), view.is_cut && !this.extent.whole && button("Show all of it", () => extend({ whole: true }, "pre")), button("Copy value", () => void this.copyValue(view))),
            element("pre", { class: `value ${view.format}`, tabindex: 0, role: "group", "aria-label": "Value" }, view.text || "(empty)"),
        ];
    }
}
