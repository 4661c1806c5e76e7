// Changes as they arrive, and how often the keys below a prefix change.

import { lines } from "./api.js";
import { button, element, problem, share, table } from "./element.js";
import { fromBase64, type Key, number, parse, query, show, size, toBase64 } from "./text.js";

interface Event {
  key: string;
  is_deletion: boolean;
  is_creation: boolean;
  revision: number;
  bytes: number;
}

interface Told {
  events: Event[];
  revision: number;
  end: string | null;
}

/** Events that stay on the page. */
const EVENTS = 200;
/** Time over which rates are counted. */
const WINDOW_SECONDS = 10;
const RATES = 12;
const WAITING = "Waiting for changes…";

export class Live {
  readonly element: HTMLElement;
  private readonly list = element("ol", { class: "events", "aria-label": "Events, newest first" });
  private readonly rates = element("div", { class: "rates" });
  private readonly state = element("p", { class: "quiet" }, "");
  private readonly pause: HTMLButtonElement;
  private stopped = new AbortController();
  private isRunning = false;
  /** Whether the cluster has begun the watch. */
  private isWatching = false;
  private waiting: { event: Event; at: Date }[] = [];
  /** For each second of the window, the events of each folder. */
  private counts: Map<Key, number>[] = [new Map()];
  private timer = 0;
  private next = 0;

  constructor(
    private readonly prefix: Key,
    private readonly separator: Key,
  ) {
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
    this.pause = button("Pause", () => (this.isRunning ? this.stop() : void this.start()));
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
        element("div", {}, element("h2", {}, "Events"), this.list),
        element("div", {}, element("h2", {}, "Changes per second"), this.rates),
      ),
    );
  }

  async start(): Promise<void> {
    this.stopped = new AbortController();
    this.isRunning = true;
    this.pause.textContent = "Pause";
    this.state.textContent = "Connecting…";
    this.timer = window.setInterval(() => this.draw(), 1000);
    this.drawRates();
    try {
      const body = { prefix: toBase64(this.prefix), revision: this.next };
      for await (const told of lines<Told>("/api/events", body, this.stopped.signal)) {
        if (told.revision > 0) this.next = told.revision + 1;
        if (told.end !== null) throw new Error(told.end);
        if (!this.isWatching) this.state.textContent = WAITING;
        this.isWatching = true;
        for (const event of told.events) this.take(event);
      }
      throw new Error("The watch has ended.");
    } catch (error) {
      if (this.stopped.signal.aborted) return;
      this.stop();
      this.state.replaceChildren(problem(error));
    }
  }

  stop(): void {
    this.isRunning = false;
    this.isWatching = false;
    this.pause.textContent = "Continue";
    this.state.textContent = "Paused. The events of the pause will follow.";
    this.stopped.abort();
    clearInterval(this.timer);
    this.draw();
  }

  private take(event: Event): void {
    const key = fromBase64(event.key);
    const folder = folderOf(key, this.separator) || key;
    const second = this.counts[0];
    second?.set(folder, (second.get(folder) ?? 0) + 1);
    this.waiting.unshift({ event, at: new Date() });
    if (this.waiting.length > EVENTS) this.waiting.length = EVENTS;
  }

  /** Once in a second, so that thousands of events do not keep the page busy. */
  private draw(): void {
    const rows = this.waiting.map(({ event, at }) => {
      const what = event.is_deletion ? "deleted" : event.is_creation ? "created" : "changed";
      const href = `#/keys/${encodeURIComponent(event.key)}?tab=history&${query("", this.separator)}`;
      return element(
        "li",
        { class: what },
        element("time", {}, at.toLocaleTimeString("sv")),
        element("span", { class: "what" }, what),
        element("a", { href }, element("bdi", {}, show(fromBase64(event.key)))),
        element("span", { class: "quiet" }, event.is_deletion ? "" : size(event.bytes)),
      );
    });
    this.waiting = [];
    this.list.prepend(...rows);
    while (this.list.childElementCount > EVENTS) this.list.lastElementChild?.remove();
    this.drawRates();
  }

  private drawRates(): void {
    const common = commonFolder(
      this.counts.flatMap((second) => [...second.keys()]),
      this.separator,
    );
    const sums = new Map<Key, number>();
    for (const [folder, count] of this.counts.flatMap((second) => [...second])) {
      const end = this.separator === "" ? -1 : folder.indexOf(this.separator, common.length);
      const group = end < 0 ? folder : folder.slice(0, end + this.separator.length);
      sums.set(group, (sums.get(group) ?? 0) + count);
    }
    const seconds = Math.min(this.counts.length, WINDOW_SECONDS);
    this.counts = [new Map<Key, number>(), ...this.counts].slice(0, WINDOW_SECONDS);
    const total = [...sums.values()].reduce((sum, count) => sum + count, 0);
    const changes = `${number(total)} ${total === 1 ? "change" : "changes"} in ${seconds} s`;
    if (this.isWatching) this.state.textContent = total > 0 ? changes : WAITING;
    const most = [...sums].sort((a, b) => b[1] - a[1]).slice(0, RATES);
    const rows = most.map(([group, count]) => [
      element("bdi", {}, show(group)),
      share(count, most[0]?.[1] ?? 1, (count / seconds).toFixed(1)),
    ]);
    this.rates.replaceChildren(
      rows.length
        ? table(["Prefix", "Per second"], rows, "Changes per second")
        : element("p", { class: "quiet" }, `Nothing has changed in the last ${WINDOW_SECONDS} seconds.`),
    );
  }
}

/** The folder that a key is in; empty if there is none. */
function folderOf(key: Key, separator: Key): Key {
  const end = separator === "" ? -1 : key.lastIndexOf(separator);
  return end < 0 ? "" : key.slice(0, end + separator.length);
}

/** The longest folder that all these folders are in. So the rates are of prefixes that differ. */
function commonFolder(folders: Key[], separator: Key): Key {
  let common = folders[0] ?? "";
  for (const folder of folders) {
    while (!folder.startsWith(common)) common = folderOf(common.slice(0, -1), separator);
  }
  return common;
}
