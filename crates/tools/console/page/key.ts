// The pane for a single key, which shows its value in several formats, or its history.

import { post, retrying } from "./api.js";
import { edit, remove } from "./change.js";
import { Age, hasSelection, loading, pause, redraw } from "./clock.js";
import { coloured } from "./colours.js";
import { button, choice, copy, element, path, problem } from "./element.js";
import { type Change, History, type Subject } from "./history.js";
import { leaseLink } from "./leases.js";
import { number, show, size, time, toBase64 } from "./text.js";
import { fetchTimes } from "./time.js";

type Format = "text" | "json" | "yaml" | "hex";
const FORMATS: Record<Format, string> = { text: "Text", json: "JSON", yaml: "YAML", hex: "Hex" };

interface KeyDetails {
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
    syntax: Format | null;
    is_secret: boolean;
    is_gzip: boolean;
  };
}

const FIRST_PAUSE_MILLIS = 1000;

/** Displays a key, and refreshes when the key changes unless a fixed revision was requested. */
export class KeyPane {
  readonly element = element("article", { class: "key" });
  private readonly body = element("div", { class: "body" });
  private shown: KeyDetails | null = null;
  private format: Format | null = null;
  private extent = { whole: false, managed: false, masked: true };
  private readonly age = new Age();

  private readonly reloadButton = button("Show the change", () => void this.reload().then(() => this.age.read()), {
    hidden: true,
  });
  private history: History | undefined;

  constructor(
    private readonly subject: Subject,
    private tab: "value" | "history",
  ) {}

  async start(): Promise<void> {
    const { revision, signal } = this.subject;
    this.element.replaceChildren(this.heading(), loading());
    // `refresh` shows its own errors.
    await retrying(
      () => this.refresh(),
      () => {},
      signal,
    ).then(
      () => revision === 0 && this.age.read(),
      () => {},
    );
    if (revision === 0)
      void pause(FIRST_PAUSE_MILLIS, signal).then(() => this.age.follow(() => this.refresh(), signal));
  }

  /** Reloads the key if it has changed. Returns false if the outdated value stays on the page. */
  private async refresh(): Promise<boolean> {
    const { key, signal } = this.subject;
    const isFirst = !this.element.contains(this.body);
    if (!isFirst) {
      const latest = await post<{ mod_revision: number }>("/api/revisions", { key: toBase64(key) }, signal);
      if (latest.mod_revision === (this.shown?.mod_revision ?? 0)) return true;
      // Do not replace the content while the user is working with it.
      const isReading = this.tab === "history" && this.history?.isInUse;
      if (isReading || hasSelection(this.element) || document.querySelector("dialog")) {
        this.age.failed("The key has since changed.");
        this.reloadButton.hidden = false;
        return false;
      }
    }
    try {
      await this.reload();
    } catch (error) {
      if (isFirst && this.element.lastChild?.textContent !== problem(error).textContent)
        this.element.replaceChildren(this.heading(), problem(error));
      throw error;
    }
    return true;
  }

  private async reload(): Promise<void> {
    const before = this.shown;
    this.shown = await this.load(this.extent);
    if (!this.shown) this.tab = "history";
    else if (!before && this.history) this.tab = "value";
    this.history = undefined;
    this.reloadButton.hidden = true;
    redraw(this.element, () => this.draw());
  }

  private load(extent: typeof this.extent): Promise<KeyDetails | null> {
    const { key, revision, signal } = this.subject;
    return post<KeyDetails | null>("/api/value", { key: toBase64(key), revision, format: this.format, extent }, signal);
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
      this.age.element,
      this.reloadButton,
      element("p", { class: "facts" }, ...facts.filter(Boolean).map((fact) => element("span", {}, fact))),
      element("div", { class: "bar" }, shown && choice("Show", tabs, this.tab, choose), ...this.editButtons()),
      this.body,
    );
    this.drawBody();
  }

  private editButtons(): HTMLElement[] {
    const { shown } = this;
    const { about, key, revision, changed } = this.subject;
    if (!about.may_write || !shown || revision !== 0) return [];
    const buttons = [button("Delete…", () => void remove(key, shown.mod_revision, changed), { class: "risky" })];
    if (shown.view.formats.includes("text") && !shown.view.is_gzip)
      buttons.unshift(button("Edit…", () => void edit(key, changed)));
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

  /**
   * Reloads and redraws the value. This replaces the control that the user activated, so its replacement, which the
   * selector `control` matches, receives the focus.
   */
  private async reloadValue(control: string): Promise<void> {
    const before = this.shown?.mod_revision;
    this.shown = await this.load(this.extent);
    if (this.shown?.mod_revision !== before) this.history = undefined;
    // Redraw the buttons too, because a Secret can be edited only while it is unmasked.
    this.draw();
    this.body.querySelector<HTMLElement>(control)?.focus();
  }

  private async copyValue(view: KeyDetails["view"]): Promise<void> {
    const isPartial = view.is_cut || view.is_secret;
    const whole = isPartial ? (await this.load({ ...this.extent, whole: true, masked: false }))?.view : view;
    if (!whole || whole.is_cut) throw new Error("The whole value cannot be read. Nothing was copied.");
    await copy(whole.text);
  }

  private value({ view }: KeyDetails): HTMLElement[] {
    const formats = view.formats.map((format): [Format, string] => [format, FORMATS[format]]);
    const choose = (format: Format) => {
      this.format = format;
      void this.reloadValue("[type=radio]:checked");
    };
    const extend = (extent: Partial<typeof this.extent>, control: string) => {
      this.extent = { ...this.extent, ...extent };
      void this.reloadValue(control);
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
        view.is_cut && element("span", { class: "quiet" }, "The value is truncated."),
        view.is_cut && !this.extent.whole && button("Show all", () => extend({ whole: true }, "pre")),
        view.is_secret &&
          button(
            `${this.extent.masked ? "Show" : "Hide"} the secret`,
            () => extend({ masked: !this.extent.masked }, ".reveal"),
            { class: "reveal" },
          ),
        button("Copy value", () => void this.copyValue(view)),
      ),
      element(
        "pre",
        { class: `value ${view.format}`, tabindex: 0, role: "group", "aria-label": "Value" },
        view.text ? coloured(view.text, view.syntax) : "(empty)",
      ),
    ];
  }
}
