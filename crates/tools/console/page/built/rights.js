import { DENIED, hasStatus, post } from "./api.js";
import { element, problem } from "./element.js";
import { fromBase64, show, toBase64 } from "./text.js";
function prefixOf(key, end) {
    if (key === "\0" && end === "\0")
        return "";
    const last = key.charCodeAt(key.length - 1);
    return end === key.slice(0, -1) + String.fromCharCode(last + 1) ? key : undefined;
}
export async function readablePrefixes(signal) {
    const { roles } = await post("/api/users", {}, signal);
    const readable = roles.flatMap((role) => role.permissions).filter(({ access }) => access !== "write");
    return [...new Set(readable.flatMap(({ key, range_end }) => prefixOf(fromBase64(key), fromBase64(range_end)) ?? []))];
}
export function range(permission) {
    const key = fromBase64(permission.key);
    const end = fromBase64(permission.range_end);
    const prefix = prefixOf(key, end);
    if (end === "")
        return show(key);
    if (prefix !== undefined)
        return prefix === "" ? "all keys" : `${show(prefix)}*`;
    return end === "\0" ? `${show(key)} and all keys after it` : `${show(key)} to ${show(end)}`;
}
function link(permission) {
    const key = fromBase64(permission.key);
    const end = fromBase64(permission.range_end);
    const prefix = prefixOf(key, end);
    const text = element("bdi", {}, range(permission));
    if (end === "")
        return element("a", { href: `#/keys/${encodeURIComponent(permission.key)}` }, text);
    if (prefix === undefined)
        return text;
    return element("a", { href: `#/keys?prefix=${encodeURIComponent(toBase64(prefix))}` }, text);
}
export async function treeError(error) {
    if (!hasStatus(error, DENIED))
        return element("div", { class: "tree refused" }, problem(error));
    const users = await post("/api/users", {}).catch(() => undefined);
    const permissions = (users?.roles ?? []).flatMap((role) => role.permissions);
    const links = permissions.filter(({ access }) => access !== "write").map(link);
    return element("div", { class: "tree refused", role: "alert" }, element("p", {}, "You do not have permission to list these keys."), element("p", {}, links.length > 0 ? "You may read:" : "Enter a prefix that you may read."), element("ul", {}, ...links.map((found) => element("li", {}, found))));
}
