// The Live tab: events as they arrive, and the rate of change under a prefix.

import { button, element, keyLink, problem } from "./element.js";
import { type Event, Rates, type WatchBatch, watch } from "./rates.js";
import { clockTime, counted, fromBase64, type Key, parse, query, show, size } from "./text.js";

/** The maximum number of events in the list. */
const EVENTS_MAX = 200;
const WAITING = "Waiting for changes…";

export class Live {
  readonly element: HTMLElement;
  private readonly list = element("ol", { class: "events", "aria-label": "Events, newest first" });
  private readonly rates: Rates;
  private readonly state = element("div", { class: "quiet" });
  private readonly pause: HTMLButtonElement;
  private paused = new AbortController();
  private isRunning = false;
  private pending: { event: Event; at: number }[] = [];
  /** The redraw timer, or 0 until the cluster has created the watch. */
  private timer = 0;
  private next = 0;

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
    const error = await watch(this.prefix, this.next, (batch) => this.receive(batch), signal).catch((end) => end);
    this.isRunning = false;
    clearInterval(this.timer);
    this.timer = 0;
    this.drawEvents();
    this.rates.clear("Unknown, because the watch is not running.");
    this.pause.textContent = "Continue";
    this.state.replaceChildren(signal.aborted ? "Paused. Missed events appear on resume." : problem(error));
  }

  private receive({ events, revision, end }: WatchBatch): void {
    if (revision > 0) this.next = revision + 1;
    if (this.timer === 0 && end === null) {
      // Redraw only once per second, so that thousands of events do not make the page unresponsive.
      this.timer = window.setInterval(() => this.draw(), 1000);
      this.draw();
    }
    for (const event of events) {
      this.rates.count(event);
      this.pending.unshift({ event, at: Date.now() });
      if (this.pending.length > EVENTS_MAX) this.pending.length = EVENTS_MAX;
    }
  }

  private draw(): void {
    this.drawEvents();
    const { total, seconds } = this.rates.draw();
    this.state.textContent = total > 0 ? `${counted(total, "change")} in ${seconds} s` : WAITING;
  }

  private drawEvents(): void {
    const history = query("", this.separator);
    history.set("tab", "history");
    const rows = this.pending.map(({ event, at }) => {
      const what = event.is_deletion ? "deleted" : event.is_creation ? "created" : "changed";
      return element(
        "li",
        { class: what },
        element("time", {}, clockTime(at)),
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
