// Keeps what is on the page current, and says how old it is when that fails.

import { element, problem } from "./element.js";
import { duration, time } from "./text.js";

/** The pause between two reads. After a slow read it is so many times as long as that read, to spare the cluster. */
const PAUSE_MILLIS = 2000;
const PAUSE_FACTOR = 5;
const PAUSE_MAX_MILLIS = 60_000;
/** Older data says how old it is. */
const LIVE_MILLIS = 5000;

/** The elements whose text depends on the time. */
const texts = new WeakMap<Element, () => string>();

function tick(ticking: Element): void {
  const text = texts.get(ticking)?.() ?? "";
  if (ticking.textContent !== text) ticking.textContent = text;
}

setInterval(() => document.querySelectorAll("[data-ticks]").forEach(tick), 500);

/** Keeps the text of an element current while it is in the page. */
export function ticking(node: HTMLElement, text: () => string): HTMLElement {
  node.setAttribute("data-ticks", "");
  texts.set(node, text);
  tick(node);
  return node;
}

export const secondsSince = (at: number): number => Math.floor((Date.now() - at) / 1000);

export function loading(): HTMLElement {
  const start = Date.now();
  const late = () => `The cluster has not responded for ${duration(secondsSince(start))}.`;
  return ticking(element("p", { class: "quiet" }, ""), () => (Date.now() - start < LIVE_MILLIS ? "Loading…" : late()));
}

/** Resolves after this time, but not while the page is hidden. Also resolves when the signal comes. */
export function pause(millis: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const done = new AbortController();
    const end = () => {
      clearTimeout(timer);
      done.abort();
      resolve();
    };
    const timer = setTimeout(() => {
      if (document.hidden) document.addEventListener("visibilitychange", end, { signal: done.signal });
      else end();
    }, millis);
    signal.addEventListener("abort", end, { signal: done.signal });
  });
}

/** Says how old a part of the page is, unless it is live. */
export class Age {
  private readAt: number | undefined;
  private error = "";
  readonly element = ticking(element("p", { class: "age" }), () => this.text());

  /** The data on the page is that of this time. */
  read(at = Date.now()): void {
    [this.readAt, this.error] = [at, ""];
    tick(this.element);
  }

  failed(error: unknown): void {
    this.error = error instanceof Error ? error.message : String(error);
  }

  get isOld(): boolean {
    return this.readAt !== undefined && Date.now() - this.readAt > LIVE_MILLIS;
  }

  private text(): string {
    if (this.readAt === undefined || !(this.isOld || this.error)) return "";
    return `As of ${time(this.readAt)}, ${duration(secondsSince(this.readAt))} ago. ${this.error}`;
  }

  /**
   * Calls `refresh` again and again, until the signal comes. It returns false if it has left old data on the page. A call
   * begins only after the one before: a browser has only six connections to the console.
   */
  async follow(refresh: () => Promise<unknown>, signal: AbortSignal, minPause = PAUSE_MILLIS): Promise<void> {
    while (!signal.aborted) {
      const start = Date.now();
      let wait = minPause;
      try {
        if ((await refresh()) !== false) this.read();
        wait = Math.max(minPause, Math.min(PAUSE_FACTOR * (Date.now() - start), PAUSE_MAX_MILLIS));
      } catch (error) {
        this.failed(error);
        wait = PAUSE_MILLIS;
      }
      await pause(wait, signal);
    }
  }
}

const FOCUSABLE = "a, button, input, [tabindex]";

/** Whether the user has selected a text in this element. New children would end the selection. */
export function hasSelection(parent: HTMLElement): boolean {
  const selection = getSelection();
  return selection?.isCollapsed === false && parent.contains(selection.anchorNode);
}

/** Lets `draw` replace the children of an element. The focus and the scrolling of tables stay. */
export function redraw(parent: HTMLElement, draw: () => void): void {
  const controls = () => [...parent.querySelectorAll<HTMLElement>(FOCUSABLE)];
  const tables = () => [...parent.querySelectorAll(".wide")];
  const index = controls().indexOf(document.activeElement as HTMLElement);
  const scrolled = tables().map((table) => table.scrollLeft);
  draw();
  for (const [at, table] of tables().entries()) if (scrolled[at]) table.scrollLeft = scrolled[at];
  if (index >= 0) controls()[index]?.focus({ preventScroll: true });
}

/** Gives an element new children, unless they look like the present ones. Returns false if the old ones must stay. */
export function update(parent: HTMLElement, children: HTMLElement[]): boolean {
  const isSame = (child: HTMLElement, at: number) => child.isEqualNode(parent.children[at] ?? null);
  if (children.length === parent.childElementCount && children.every(isSame)) return true;
  if (hasSelection(parent)) return false;
  redraw(parent, () => parent.replaceChildren(...children));
  return true;
}

/** A section whose content is read again and again. After a failure, it keeps the last content and says its age. */
export function section(
  title: string,
  load: () => Promise<HTMLElement[]>,
  signal: AbortSignal,
  pauseMillis?: number,
): HTMLElement {
  const body = element("div", {}, loading());
  const age = new Age();
  let hasContent = false;
  const refresh = async () => {
    try {
      const isShown = update(body, await load());
      hasContent = true;
      return isShown;
    } catch (error) {
      if (!hasContent) update(body, [problem(error)]);
      throw error;
    }
  };
  void age.follow(refresh, signal, pauseMillis);
  return element("section", {}, element("h2", {}, title), age.element, body);
}
