// Searches the names and values of keys. Each request scans one page of keys, so the search can be stopped.

import { post, retrying } from "./api.js";
import { secondsSince, ticking } from "./clock.js";
import { button, element, keyLink, problem } from "./element.js";
import { counted, duration, fromBase64, type Key, number, parse, show, toBase64, utf8 } from "./text.js";

export interface Query {
  text: Key;
  prefix: Key;
  inValues: boolean;
  revision: number;
}

interface Found {
  matches: { key: string; excerpt: string | null }[];
  searched: number;
  left: number;
  next: object | null;
}

/** The number of matches to find before the user must ask for more. */
const PAGE_MATCHES = 100;

export function searchAddress({ text, prefix, inValues, revision }: Query): string {
  const query = new URLSearchParams({ text: toBase64(text) });
  if (prefix !== "") query.set("prefix", toBase64(prefix));
  if (!inValues) query.set("names", "only");
  if (revision > 0) query.set("revision", String(revision));
  return `#/search?${query}`;
}

/** One search, with its progress and its matches. */
export class Search {
  private readonly list = element("ol", { class: "names matches", "aria-label": "Matches" });
  private readonly bar = element("progress", { "aria-label": "Search progress", value: 0 });
  private readonly state = element("span", { role: "status" });
  private readonly failure = element("div");
  private readonly control = button("Stop", () => (this.running ? this.running.abort() : void this.run()));
  private running: AbortController | undefined;
  private readonly start = Date.now();
  private from: object | null = null;
  private searched = 0;
  private left = 0;
  readonly element: HTMLElement;

  constructor(
    private readonly params: Query,
    private readonly signal: AbortSignal,
  ) {
    const progress = ticking(element("span", { class: "quiet" }), () => this.progress());
    const head = element("div", { class: "bar" }, this.control, this.bar, this.state, progress);
    this.element = element("div", { class: "search" }, head, this.failure, this.list);
    void this.run();
  }

  private progress(): string {
    const { revision } = this.params;
    const when =
      revision > 0 ? `as of revision ${number(revision)}` : `started ${duration(secondsSince(this.start))} ago`;
    return `${number(this.searched)} of ${counted(this.searched + this.left, "key")} searched, ${when}`;
  }

  private async run(): Promise<void> {
    const { text, prefix, inValues, revision } = this.params;
    const limit = this.list.childElementCount + PAGE_MATCHES;
    this.running = new AbortController();
    const signal = AbortSignal.any([this.signal, this.running.signal]);
    [this.control.textContent, this.state.textContent] = ["Stop", "Searching…"];
    this.failure.replaceChildren();
    const report = (error: unknown) => this.failure.replaceChildren(problem(error));
    let isDone = false;
    try {
      while (!isDone && this.list.childElementCount < limit) {
        const body = { text: toBase64(text), prefix: toBase64(prefix), in_values: inValues, revision, from: this.from };
        this.add(await retrying(() => post<Found>("/api/search", body, signal), report, signal));
        this.failure.replaceChildren();
        isDone = this.from === null;
      }
    } catch (error) {
      if (signal.aborted) this.failure.replaceChildren();
      else report(error);
    }
    this.running = undefined;
    this.control.textContent = "Continue";
    this.control.hidden = isDone;
    const found = this.list.childElementCount;
    this.state.textContent = `${found === 1 ? "1 match" : `${number(found)} matches`}${isDone ? "." : " so far."}`;
  }

  private add({ matches, searched, left, next }: Found): void {
    [this.searched, this.left, this.from] = [this.searched + searched, left, next];
    this.bar.max = Math.max(1, this.searched + left);
    this.bar.value = next === null ? this.bar.max : this.searched;
    const { revision } = this.params;
    const query = new URLSearchParams(revision > 0 ? { revision: String(revision) } : {});
    for (const { key, excerpt } of matches) {
      const value = excerpt !== null && element("bdi", { class: "quiet" }, excerpt || "in the value");
      this.list.append(element("li", {}, keyLink(fromBase64(key), query), value));
    }
  }
}

export function searchView(query: URLSearchParams, go: (hash: string) => void, signal: AbortSignal): HTMLElement {
  const [text = "", prefix = ""] = ["text", "prefix"].map((name) => fromBase64(query.get(name) ?? ""));
  const params = { text, prefix, inValues: !query.has("names"), revision: Number(query.get("revision") ?? 0) };
  const field = (label: string, value: string, placeholder: string) =>
    element("input", { type: "search", value, spellcheck: "false", "aria-label": label, placeholder });
  const textInput = field("Text", text.split("\\").map(show).join("\\"), "Text, such as checkout");
  const prefixInput = field("Prefix", show(prefix), "Limit to this prefix");
  const inValues = element("input", { type: "checkbox", checked: params.inValues });
  const onsubmit = (event: Event) => {
    event.preventDefault();
    const entered = { text: utf8(textInput.value), prefix: parse(prefixInput.value), inValues: inValues.checked };
    go(searchAddress({ ...params, ...entered }));
  };
  const label = element("label", {}, inValues, " Include values");
  const hint = "The console reads every key under the prefix, one page at a time. Searching only names is cheaper.";
  return element(
    "div",
    { class: "sections" },
    element("h1", { class: "unseen" }, "Search"),
    element(
      "form",
      { class: "bar", role: "search", onsubmit },
      textInput,
      prefixInput,
      label,
      element("button", { class: "main" }, "Find"),
    ),
    text === "" ? element("p", { class: "quiet" }, hint) : new Search(params, signal).element,
  );
}
