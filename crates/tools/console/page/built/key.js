import { post, retrying } from "./api.js";
import { edit, remove } from "./change.js";
import { Age, hasSelection, loading, pause, redraw } from "./clock.js";
import { coloured } from "./colours.js";
import { button, choice, copy, element, path, problem } from "./element.js";
import { History } from "./history.js";
import { leaseLink } from "./leases.js";
import { number, show, size, time, toBase64 } from "./text.js";
import { fetchTimes } from "./time.js";
const FORMATS = { text: "Text", json: "JSON", yaml: "YAML", hex: "Hex" };
const FIRST_PAUSE_MILLIS = 1000;
export class KeyPane {
    subject;
    tab;
    element = element("article", { class: "key" });
    body = element("div", { class: "body" });
    shown = null;
    format = null;
    extent = { whole: false, managed: false, masked: true };
    age = new Age();
    reloadButton = button("Show the change", () => void this.reload().then(() => this.age.read()), {
        hidden: true,
    });
    history;
    constructor(subject, tab) {
        this.subject = subject;
        this.tab = tab;
    }
    async start() {
        const { revision, signal } = this.subject;
        this.element.replaceChildren(this.heading(), loading());
        await retrying(() => this.refresh(), () => { }, signal).then(() => revision === 0 && this.age.read(), () => { });
        if (revision === 0)
            void pause(FIRST_PAUSE_MILLIS, signal).then(() => this.age.follow(() => this.refresh(), signal));
    }
    async refresh() {
        const { key, signal } = this.subject;
        const isFirst = !this.element.contains(this.body);
        if (!isFirst) {
            const latest = await post("/api/revisions", { key: toBase64(key) }, signal);
            if (latest.mod_revision === (this.shown?.mod_revision ?? 0))
                return true;
            const isReading = this.tab === "history" && this.history?.isInUse;
            if (isReading || hasSelection(this.element) || document.querySelector("dialog")) {
                this.age.failed("The key has since changed.");
                this.reloadButton.hidden = false;
                return false;
            }
        }
        try {
            await this.reload();
        }
        catch (error) {
            if (isFirst && this.element.lastChild?.textContent !== problem(error).textContent)
                this.element.replaceChildren(this.heading(), problem(error));
            throw error;
        }
        return true;
    }
    async reload() {
        const before = this.shown;
        this.shown = await this.load(this.extent);
        if (!this.shown)
            this.tab = "history";
        else if (!before && this.history)
            this.tab = "value";
        this.history = undefined;
        this.reloadButton.hidden = true;
        redraw(this.element, () => this.draw());
    }
    load(extent) {
        const { key, revision, signal } = this.subject;
        return post("/api/value", { key: toBase64(key), revision, format: this.format, extent }, signal);
    }
    heading() {
        const name = show(this.subject.key);
        return element("div", { class: "heading" }, element("h1", {}, ...path(name)), button("Copy key", () => void copy(name)));
    }
    draw() {
        const { shown } = this;
        const { revision } = this.subject;
        const asOf = revision ? `as of revision ${number(revision)}` : "now";
        const revised = element("span", {}, `revision ${number(shown?.mod_revision ?? 0)}`);
        if (shown && this.subject.about.has_backup)
            void fetchTimes(new Map([[shown.mod_revision, (at) => revised.append(` of ${time(at)}`)]]), this.subject.signal);
        const facts = shown
            ? [
                shown.change && `last recorded change by ${shown.change.manager}, ${time(shown.change.time)}`,
                shown.bytes === 0
                    ? "empty"
                    : `${shown.view.content}${shown.view.is_gzip ? " in gzip" : ""}, ${size(shown.bytes)}`,
                revised,
                shown.version === 1
                    ? "never changed"
                    : `changed ${shown.version === 2 ? "once" : `${number(shown.version - 1)} times`} since revision ${number(shown.create_revision)}`,
                shown.lease && leaseLink(shown.lease, `lease ${shown.lease}`),
            ]
            : [`This key does not exist ${asOf}.`];
        const tabs = [
            ["value", "Value"],
            ["history", "History"],
        ];
        const choose = (tab) => {
            this.tab = tab;
            this.drawBody();
        };
        this.element.replaceChildren(this.heading(), this.age.element, this.reloadButton, element("p", { class: "facts" }, ...facts.filter(Boolean).map((fact) => element("span", {}, fact))), element("div", { class: "bar" }, shown && choice("Show", tabs, this.tab, choose), ...this.editButtons()), this.body);
        this.drawBody();
    }
    editButtons() {
        const { shown } = this;
        const { about, key, revision, changed } = this.subject;
        if (!about.may_write || !shown || revision !== 0)
            return [];
        const buttons = [button("Delete…", () => void remove(key, shown.mod_revision, changed), { class: "risky" })];
        if (shown.view.formats.includes("text") && !shown.view.is_gzip)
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
    async reloadValue(control) {
        const before = this.shown?.mod_revision;
        this.shown = await this.load(this.extent);
        if (this.shown?.mod_revision !== before)
            this.history = undefined;
        this.draw();
        this.body.querySelector(control)?.focus();
    }
    async copyValue(view) {
        const isPartial = view.is_cut || view.is_secret;
        const whole = isPartial ? (await this.load({ ...this.extent, whole: true, masked: false }))?.view : view;
        if (!whole || whole.is_cut)
            throw new Error("The whole value cannot be read. Nothing was copied.");
        await copy(whole.text);
    }
    value({ view }) {
        const formats = view.formats.map((format) => [format, FORMATS[format]]);
        const choose = (format) => {
            this.format = format;
            void this.reloadValue("[type=radio]:checked");
        };
        const extend = (extent, control) => {
            this.extent = { ...this.extent, ...extent };
            void this.reloadValue(control);
        };
        const managed = element("input", {
            type: "checkbox",
            checked: this.extent.managed,
            onchange: () => extend({ managed: managed.checked }, "[type=checkbox]"),
        });
        return [
            element("div", { class: "bar" }, formats.length > 1 && choice("Format", formats, view.format, choose), view.has_managed && view.format !== "hex" && element("label", {}, managed, " Managed fields"), view.is_cut && element("span", { class: "quiet" }, "The value is truncated."), view.is_cut && !this.extent.whole && button("Show all", () => extend({ whole: true }, "pre")), view.is_secret &&
                button(`${this.extent.masked ? "Show" : "Hide"} the secret`, () => extend({ masked: !this.extent.masked }, ".reveal"), { class: "reveal" }), button("Copy value", () => void this.copyValue(view))),
            element("pre", { class: `value ${view.format}`, tabindex: 0, role: "group", "aria-label": "Value" }, view.text ? coloured(view.text, view.syntax) : "(empty)"),
        ];
    }
}
