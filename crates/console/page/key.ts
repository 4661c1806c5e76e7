// One key: its value in several formats, or its history.

import { ask } from "./api.js";
import { edit, remove } from "./change.js";
import { button, choice, copy, element, path, problem } from "./element.js";
import { type Change, History, type Subject } from "./history.js";
import { number, show, size, time, toBase64 } from "./text.js";

type Format = "text" | "json" | "yaml" | "hex";
const FORMATS: Record<Format, string> = { text: "Text", json: "JSON", yaml: "YAML", hex: "Hex" };

interface Shown {
  create_revision: number;
  mod_revision: number;
  version: number;
  bytes: number;
  lease: string;
  change: Change | null;
  view: {
    content: string;
    formats: Format[];
    format: Format;
    text: string;
    is_cut: boolean;
    has_managed: boolean;
    is_exact: boolean;
  };
}

/** What is shown of a key. */
export class KeyPane {
  readonly element = element("article", { class: "key" });
  private readonly body = element("div", { class: "body" });
  private shown: Shown | null = null;
  private format: Format | null = null;
  private extent = { whole: false, managed: false };

  private history: History | undefined;

  constructor(
    private readonly subject: Subject,
    private tab: "value" | "history",
  ) {}

  async start(): Promise<void> {
    this.element.replaceChildren(this.heading(), element("p", { class: "quiet" }, "Loading…"));
    try {
      this.shown = await this.load(this.extent);
    } catch (error) {
      this.element.replaceChildren(this.heading(), problem(error));
      return;
    }
    if (!this.shown) this.tab = "history";
    this.draw();
  }

  private load(extent: typeof this.extent): Promise<Shown | null> {
    const { key, revision, signal } = this.subject;
    return ask<Shown | null>("/api/value", { key: toBase64(key), revision, format: this.format, extent }, signal);
  }

  private heading(): HTMLElement {
    const name = show(this.subject.key);
    return element(
      "div",
      { class: "heading" },
      element("h1", {}, ...path(name)),
      button("Copy key", () => void copy(name)),
    );
  }

  private draw(): void {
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
    const tabs: ["value" | "history", string][] = [
      ["value", "Value"],
      ["history", "History"],
    ];
    const choose = (tab: "value" | "history") => {
      this.tab = tab;
      this.drawBody();
    };
    this.element.replaceChildren(
      this.heading(),
      element("p", { class: "facts" }, ...facts.filter(Boolean).map((fact) => element("span", {}, String(fact)))),
      element("div", { class: "bar" }, shown && choice("Show", tabs, this.tab, choose), ...this.changes()),
      this.body,
    );
    this.drawBody();
  }

  private changes(): HTMLElement[] {
    const { shown } = this;
    const { about, key, revision, changed } = this.subject;
    if (!about.may_write || !shown || revision !== 0) return [];
    const buttons = [button("Delete…", () => void remove(key, shown.mod_revision, changed), { class: "risky" })];
    if (shown.view.formats.includes("text")) buttons.unshift(button("Edit…", () => void edit(key, changed)));
    return buttons;
  }

  private drawBody(): void {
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

  /** Loads and draws the value again. The control that was used is then a new one, and gets the focus. */
  private async again(control: string): Promise<void> {
    const before = this.shown?.mod_revision;
    this.shown = await this.load(this.extent);
    if (this.shown?.mod_revision === before) this.drawBody();
    else {
      this.history = undefined;
      this.draw();
    }
    this.body.querySelector<HTMLElement>(control)?.focus();
  }

  private async copyValue(view: Shown["view"]): Promise<void> {
    const whole = view.is_cut ? (await this.load({ ...this.extent, whole: true }))?.view : view;
    if (!whole || whole.is_cut) throw new Error("The whole value cannot be read. Nothing was copied.");
    await copy(whole.text);
  }

  private value({ view }: Shown): HTMLElement[] {
    const formats = view.formats.map((format): [Format, string] => [format, FORMATS[format]]);
    const choose = (format: Format) => {
      this.format = format;
      void this.again("[type=radio]:checked");
    };
    const extend = (extent: Partial<typeof this.extent>, control: string) => {
      this.extent = { ...this.extent, ...extent };
      void this.again(control);
    };
    const managed = element("input", {
      type: "checkbox",
      checked: this.extent.managed,
      onchange: () => extend({ managed: managed.checked }, "[type=checkbox]"),
    });
    return [
      element(
        "div",
        { class: "bar" },
        formats.length > 1 && choice("Format", formats, view.format, choose),
        view.has_managed && view.format !== "hex" && element("label", {}, managed, " Managed fields"),
        view.is_cut && element("span", { class: "quiet" }, "This is only the beginning."),
        view.is_cut && !this.extent.whole && button("Show all of it", () => extend({ whole: true }, "pre")),
        button("Copy value", () => void this.copyValue(view)),
      ),
      element(
        "pre",
        { class: `value ${view.format}`, tabindex: 0, role: "group", "aria-label": "Value" },
        view.text || "(empty)",
      ),
    ];
  }
}
