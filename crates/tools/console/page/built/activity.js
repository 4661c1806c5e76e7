import { post } from "./api.js";
import { element, quiet } from "./element.js";
import { show, utf8 } from "./text.js";
export const activity = (query, signal) => post("/api/activity", query, signal);
export function who({ kind, name, address }) {
    if (kind === "address")
        return element("code", {}, address ?? name);
    const from = address && element("span", { class: "quiet" }, ` (${address})`);
    return element("span", {}, `${kind} `, element("bdi", {}, show(utf8(name))), from);
}
export function gaps({ only_user, missing }) {
    return [
        ...(only_user === null ? [] : [quiet("You lack the root role, so only your own clients are named.")]),
        ...missing.map(({ text }) => quiet(`Not seen: ${text}`)),
    ];
}
