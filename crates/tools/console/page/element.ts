// Helpers that build DOM elements. Strings always become text nodes, so data is never interpreted as markup.

import { type Key, show, toBase64 } from "./text.js";

type Child = Node | string | null | undefined | false;
type Properties = Record<string, unknown>;

/** Creates an element. Properties that begin with "on" become event listeners, and the others become attributes. */
export function element<Name extends keyof HTMLElementTagNameMap>(
  name: Name,
  properties: Properties = {},
  ...children: Child[]
): HTMLElementTagNameMap[Name] {
  const node = document.createElement(name);
  for (const [property, value] of Object.entries(properties)) {
    if (value === undefined || value === false || value === null) continue;
    if (property.startsWith("on")) node.addEventListener(property.slice(2), value as EventListener);
    else node.setAttribute(property, value === true ? "" : String(value));
  }
  node.append(
    ...children.filter(
      (child): child is Node | string => child instanceof Node || (typeof child === "string" && child !== ""),
    ),
  );
  return node;
}

/** A key name with more segments than this is rendered as a single element. */
const PARTS_MAX = 200;

/** Renders a key name. Each segment is isolated, so that right-to-left text cannot reorder the segments. */
export function path(name: string): HTMLElement[] {
  const parts = name.split(/(\/)/);
  return parts.length > PARTS_MAX ? [element("bdi", {}, name)] : parts.map((part) => element("bdi", {}, part));
}

export const quiet = (text: string): HTMLElement => element("p", { class: "quiet" }, text);

export function keyLink(key: Key, query = new URLSearchParams()): HTMLElement {
  const href = `#/keys/${encodeURIComponent(toBase64(key))}${query.size > 0 ? `?${query}` : ""}`;
  return element("a", { href }, element("bdi", {}, show(key)));
}

export function button(text: string, onclick: () => void, properties: Properties = {}): HTMLButtonElement {
  return element("button", { type: "button", onclick, ...properties }, text);
}

/** Creates a group of radio buttons, one of which is always selected. */
export function choice<Value extends string>(
  label: string,
  values: [Value, string][],
  chosen: Value,
  choose: (value: Value) => void,
): HTMLElement {
  const name = `choice-${label}`;
  const options = values.map(([value, text]) =>
    element(
      "label",
      {},
      element("input", { type: "radio", name, value, checked: value === chosen, onchange: () => choose(value) }),
      element("span", {}, text),
    ),
  );
  return element("div", { class: "choice", role: "radiogroup", "aria-label": label }, ...options);
}

export function table(headers: string[], rows: Child[][], label: string): HTMLElement {
  const body = rows.map((row) => element("tr", {}, ...row.map((cell) => element("td", {}, cell))));
  return element(
    "div",
    { class: "wide", tabindex: 0, role: "group", "aria-label": label },
    element(
      "table",
      { "aria-label": label },
      element("thead", {}, element("tr", {}, ...headers.map((header) => element("th", { scope: "col" }, header)))),
      element("tbody", {}, ...body),
    ),
  );
}

/** Renders a number with a bar that shows its size relative to `max`. */
export function share(value: number, max: number, figure: string): HTMLElement {
  return element("span", { class: "share" }, element("meter", { min: 0, max, value, "aria-hidden": "true" }), figure);
}

const NOTICE_MILLIS = 5000;
let hideTimer = 0;

/** Shows a brief notification, which screen readers also announce. */
export function notify(text: string): void {
  const notice = document.getElementById("notice");
  if (!notice) return;
  notice.textContent = text;
  notice.classList.add("shown");
  clearTimeout(hideTimer);
  hideTimer = window.setTimeout(() => notice.classList.remove("shown"), NOTICE_MILLIS);
}

export async function copy(text: string): Promise<void> {
  await navigator.clipboard.writeText(text);
  notify("Copied");
}

export const messageOf = (error: unknown): string => (error instanceof Error ? error.message : String(error));

export function problem(error: unknown): HTMLElement {
  return element("p", { class: "problem", role: "alert" }, messageOf(error));
}
