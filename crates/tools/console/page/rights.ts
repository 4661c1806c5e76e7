// Formats role permissions, and shows the readable prefixes to a user who may not list all keys.

import { DENIED, hasStatus, post } from "./api.js";
import { element, problem } from "./element.js";
import { fromBase64, type Key, show, toBase64 } from "./text.js";

export interface Permission {
  access: string;
  key: string;
  range_end: string;
}

export interface Users {
  is_enabled: boolean;
  is_all: boolean;
  users: { name: string; roles: string[] }[];
  roles: { name: string; permissions: Permission[] }[];
}

/** Returns the prefix that corresponds exactly to a key range, if there is one. */
function prefixOf(key: Key, end: Key): Key | undefined {
  if (key === "\0" && end === "\0") return "";
  const last = key.charCodeAt(key.length - 1);
  return end === key.slice(0, -1) + String.fromCharCode(last + 1) ? key : undefined;
}

/** Returns the prefixes that the roles of a user without the root role allow them to read. */
export async function readablePrefixes(signal: AbortSignal): Promise<Key[]> {
  const { roles } = await post<Users>("/api/users", {}, signal);
  const readable = roles.flatMap((role) => role.permissions).filter(({ access }) => access !== "write");
  return [...new Set(readable.flatMap(({ key, range_end }) => prefixOf(fromBase64(key), fromBase64(range_end)) ?? []))];
}

/** Describes the key range of a permission. */
export function range(permission: Permission): string {
  const key = fromBase64(permission.key);
  const end = fromBase64(permission.range_end);
  const prefix = prefixOf(key, end);
  if (end === "") return show(key);
  if (prefix !== undefined) return prefix === "" ? "all keys" : `${show(prefix)}*`;
  return end === "\0" ? `${show(key)} and all keys after it` : `${show(key)} to ${show(end)}`;
}

function link(permission: Permission): HTMLElement {
  const key = fromBase64(permission.key);
  const end = fromBase64(permission.range_end);
  const prefix = prefixOf(key, end);
  const text = element("bdi", {}, range(permission));
  if (end === "") return element("a", { href: `#/keys/${encodeURIComponent(permission.key)}` }, text);
  if (prefix === undefined) return text;
  return element("a", { href: `#/keys?prefix=${encodeURIComponent(toBase64(prefix))}` }, text);
}

/**
 * Replaces the tree when the keys cannot be listed. If permission was denied, links to the keys that the user may read.
 */
export async function treeError(error: unknown): Promise<HTMLElement> {
  if (!hasStatus(error, DENIED)) return element("div", { class: "tree refused" }, problem(error));
  // The list may be incomplete, because the cluster does not reveal every role to every user.
  const users = await post<Users>("/api/users", {}).catch(() => undefined);
  const permissions = (users?.roles ?? []).flatMap((role) => role.permissions);
  const links = permissions.filter(({ access }) => access !== "write").map(link);
  return element(
    "div",
    { class: "tree refused", role: "alert" },
    element("p", {}, "You do not have permission to list these keys."),
    element("p", {}, links.length > 0 ? "You may read:" : "Enter a prefix that you may read."),
    element("ul", {}, ...links.map((found) => element("li", {}, found))),
  );
}
