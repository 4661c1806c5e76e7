// The Live tab: events as they arrive, and the rate of change under a prefix.

import { COMPACTED, retrying } from "./api.js";
import { button, element, keyLink, problem } from "./element.js";
import { type Event, Rates, type WatchBatch, watch } from "./rates.js";
import { clockTime, counted, fromBase64, type Key, parse, query, show, size } from "./text.js";

/** The maximum number of events in the list. */
const EVENTS_MAX = 200;
/** The period that the rates are computed over. */
const PERIOD_MILLIS = 10_000;

export class Live {
  readonly element: HTMLElement;
  private readonly list = element("ol", { class: "events", "aria-label": "Events, newest first" });
  private readonly rates: Rates;
  private readonly state = element("div", { class: "quiet" });
  private readonly pause: HTMLButtonElement;
  private paused = new AbortController();
  private isRunning = false;
  /** The events that are not in the list yet, oldest first. */
  private pending: { event: Event; at: number }[] = [];
  /** The revision at which the watch continues, or 0 before it was first created. */
  private next = 0;
  private total = 0;

  constructor(
    private readonly prefix: Key,
    private readonly separator: Key,
    private readonly signal: AbortSignal,
  ) {
    this.rates = new Rates(separator);
    const field = element("input", {
      type: "search",
      value: show(prefix),
      spellcheck: "false",
      "aria-label": "Prefix",
      placeholder: "Prefix, such as /registry/",
    });
    const submit = (event: SubmitEvent) => {
      event.preventDefault();
      location.hash = `#/live?${query(parse(field.value), separator)}`;
    };
    this.pause = button("Pause", () => (this.isRunning ? this.paused.abort() : void this.run()));
    const title = (text: string) => element("h2", {}, text);
    this.element = element(
      "section",
      { class: "live" },
      element("h1", { class: "unseen" }, "Live"),
      element(
        "form",
        { class: "bar", onsubmit: submit },
        field,
        element("button", {}, "Watch"),
        this.pause,
        this.state,
      ),
      element(
        "div",
        { class: "columns" },
        element("div", {}, title("Events"), this.list),
        element(
          "div",
          {},
          title("Changes per second"),
          this.rates.folderTable,
          title("Most written keys"),
          this.rates.keyTable,
        ),
      ),
    );
    void this.run();
  }

  private async run(): Promise<void> {
    this.paused = new AbortController();
    const signal = AbortSignal.any([this.signal, this.paused.signal]);
    this.isRunning = true;
    this.pause.textContent = "Pause";
    this.state.textContent = "Connecting…";
    // Redraw only once per second, so that thousands of events do not make the page unresponsive.
    const timer = setInterval(() => this.draw(), 1000);
    const stop = (error: unknown) => {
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

  private receive(batch: WatchBatch): void {
    if (batch.revision > 0) this.next = batch.revision + 1;
    this.total += batch.events.length;
    this.state.textContent = this.total > 0 ? `${counted(this.total, "change")} so far` : "Waiting for changes…";
    this.rates.count(batch);
    const at = Date.now();
    const newest = batch.events.slice(-EVENTS_MAX).map((event) => ({ event, at }));
    this.pending = [...this.pending, ...newest].slice(-EVENTS_MAX);
    if (batch.end?.status !== COMPACTED) return;
    // Leave a note where the events are missing.
    this.drawEvents();
    this.list.prepend(element("li", { class: "problem" }, batch.end.error));
  }

  private draw(): void {
    this.drawEvents();
    this.rates.draw(PERIOD_MILLIS);
  }

  private drawEvents(): void {
    const history = query("", this.separator);
    history.set("tab", "history");
    const rows = this.pending.toReversed().map(({ event, at }) => {
      const what = event.is_deletion ? "deleted" : event.is_creation ? "created" : "changed";
      return element(
        "li",
        { class: what },
        event.is_replayed
          ? element("span", { class: "when quiet", title: "The watch was not running at the time." }, "time unknown")
          : element("time", { class: "when" }, clockTime(at)),
        element("span", { class: "what" }, what),
        keyLink(fromBase64(event.key), history),
        element("span", { class: "quiet" }, event.is_deletion ? "" : size(event.bytes)),
      );
    });
    this.pending = [];
    this.list.prepend(...rows);
    while (this.list.childElementCount > EVENTS_MAX) this.list.lastElementChild?.remove();
  }
}
