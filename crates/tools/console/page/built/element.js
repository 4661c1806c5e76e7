import { show, toBase64 } from "./text.js";
export function element(name, properties = {}, ...children) {
    const node = document.createElement(name);
    for (const [property, value] of Object.entries(properties)) {
        if (value === undefined || value === false || value === null)
            continue;
        if (property.startsWith("on"))
            node.addEventListener(property.slice(2), value);
        else
            node.setAttribute(property, value === true ? "" : String(value));
    }
    node.append(...children.filter((child) => child instanceof Node || (typeof child === "string" && child !== "")));
    return node;
}
const PARTS_MAX = 200;
export function path(name) {
    const parts = name.split(/(\/)/);
    return parts.length > PARTS_MAX ? [element("bdi", {}, name)] : parts.map((part) => element("bdi", {}, part));
}
export const quiet = (text) => element("p", { class: "quiet" }, text);
export function keyLink(key, query = new URLSearchParams()) {
    const href = `#/keys/${encodeURIComponent(toBase64(key))}${query.size > 0 ? `?${query}` : ""}`;
    return element("a", { href }, element("bdi", {}, show(key)));
}
export function button(text, onclick, properties = {}) {
    return element("button", { type: "button", onclick, ...properties }, text);
}
export function choice(label, values, chosen, choose) {
    const name = `choice-${label}`;
    const options = values.map(([value, text]) => element("label", {}, element("input", { type: "radio", name, value, checked: value === chosen, onchange: () => choose(value) }), element("span", {}, text)));
    return element("div", { class: "choice", role: "radiogroup", "aria-label": label }, ...options);
}
export function table(headers, rows, label) {
    const body = rows.map((row) => element("tr", {}, ...row.map((cell) => element("td", {}, cell))));
    return element("div", { class: "wide", tabindex: 0, role: "group", "aria-label": label }, element("table", { "aria-label": label }, element("thead", {}, element("tr", {}, ...headers.map((header) => element("th", { scope: "col" }, header)))), element("tbody", {}, ...body)));
}
export function share(value, max, figure) {
    return element("span", { class: "share" }, element("meter", { min: 0, max, value, "aria-hidden": "true" }), figure);
}
const NOTICE_MILLIS = 5000;
let hideTimer = 0;
export function notify(text) {
    const notice = document.getElementById("notice");
    if (!notice)
        return;
    notice.textContent = text;
    notice.classList.add("shown");
    clearTimeout(hideTimer);
    hideTimer = window.setTimeout(() => notice.classList.remove("shown"), NOTICE_MILLIS);
}
export async function copy(text) {
    await navigator.clipboard.writeText(text);
    notify("Copied");
}
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));
export function problem(error) {
    return element("p", { class: "problem", role: "alert" }, messageOf(error));
}
