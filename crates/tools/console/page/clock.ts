// Refreshes the displayed data periodically, and shows its age when refreshing fails.

import { element, messageOf, problem } from "./element.js";
import { duration, time } from "./text.js";

/**
 * The default delay between refreshes. To limit the load on the cluster, the delay after a slow refresh is
 * `PAUSE_FACTOR` times its duration, up to `PAUSE_MAX_MILLIS`.
 */
const PAUSE_MILLIS = 2000;
const PAUSE_FACTOR = 5;
const PAUSE_MAX_MILLIS = 60_000;
/** Data older than this is labelled with its age. */
const STALE_MILLIS = 5000;

/** Maps each element with time-dependent text to the function that computes the text. */
const texts = new WeakMap<Element, () => string>();

function tick(ticking: Element): void {
  const text = texts.get(ticking)?.() ?? "";
  if (ticking.textContent !== text) ticking.textContent = text;
}

setInterval(() => document.querySelectorAll("[data-ticks]").forEach(tick), 500);

/** Updates the text of an element periodically while it is in the document. */
export function ticking(node: HTMLElement, text: () => string): HTMLElement {
  node.setAttribute("data-ticks", "");
  texts.set(node, text);
  tick(node);
  return node;
}

export const secondsSince = (at: number): number => Math.floor((Date.now() - at) / 1000);

export function loading(): HTMLElement {
  const start = Date.now();
  const timeoutText = () => `The cluster has not responded for ${duration(secondsSince(start))}.`;
  return ticking(element("p", { class: "quiet" }, ""), () =>
    Date.now() - start < STALE_MILLIS ? "Loading…" : timeoutText(),
  );
}

/** Resolves after the delay, once the page is visible. Resolves immediately when the signal aborts. */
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

/** A label that shows the age of a part of the page. It is empty while the data is fresh. */
export class Age {
  private readAt: number | undefined;
  private error = "";
  readonly element = ticking(element("p", { class: "age" }), () => this.text());

  /** Records when the displayed data was fetched. */
  read(at = Date.now()): void {
    [this.readAt, this.error] = [at, ""];
    tick(this.element);
  }

  failed(error: unknown): void {
    this.error = messageOf(error);
  }

  get isStale(): boolean {
    return this.readAt !== undefined && Date.now() - this.readAt > STALE_MILLIS;
  }

  private text(): string {
    if (this.readAt === undefined || !(this.isStale || this.error)) return "";
    return `As of ${time(this.readAt)}, ${duration(secondsSince(this.readAt))} ago. ${this.error}`;
  }

  /**
   * Calls `refresh` repeatedly until the signal aborts. `refresh` returns false if it left stale data on the page.
   * Calls never overlap, because a browser opens at most six connections to the console.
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

/** Whether the user has selected text in this element. Replacing its children would clear the selection. */
export function hasSelection(parent: HTMLElement): boolean {
  const selection = getSelection();
  return selection?.isCollapsed === false && parent.contains(selection.anchorNode);
}

/** Runs `draw` to replace an element's children, preserving the focus and the scroll position of tables. */
export function redraw(parent: HTMLElement, draw: () => void): void {
  const controls = () => [...parent.querySelectorAll<HTMLElement>(FOCUSABLE)];
  const tables = () => [...parent.querySelectorAll(".wide")];
  const index = controls().indexOf(document.activeElement as HTMLElement);
  const scrolled = tables().map((table) => table.scrollLeft);
  draw();
  for (const [at, table] of tables().entries()) if (scrolled[at]) table.scrollLeft = scrolled[at];
  if (index >= 0) controls()[index]?.focus({ preventScroll: true });
}

/** Replaces an element's children if they have changed. Returns false if a text selection prevented the update. */
export function update(parent: HTMLElement, children: HTMLElement[]): boolean {
  const isSame = (child: HTMLElement, at: number) => child.isEqualNode(parent.children[at] ?? null);
  if (children.length === parent.childElementCount && children.every(isSame)) return true;
  if (hasSelection(parent)) return false;
  redraw(parent, () => parent.replaceChildren(...children));
  return true;
}

/** Creates a section that is refreshed periodically. After a failure, it keeps the last content and shows its age. */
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
