// What uses the space, and the quotas. etched members report exact sizes. Without one, the console estimates them.

import { DENIED, hasStatus, post } from "./api.js";
import { element, keyLink, problem, quiet, share, table } from "./element.js";
import { readablePrefixes } from "./rights.js";
import { fromBase64, type Key, number, query, show, size, toBase64 } from "./text.js";

interface Size {
  name: string;
  is_prefix: boolean;
  keys: number;
  current_bytes: number;
  history_bytes: number;
}

interface Exact {
  total: Size;
  entries: Size[];
  omitted: number;
  largest: Size[];
}

interface Estimated {
  prefixes: { key: string; keys: number; bytes: number; is_estimate: boolean }[];
  is_cut: boolean;
}

/** The maximum number of prefixes that are measured for a user who may not read all keys. */
const READABLE_MAX = 10;

const bytesOf = ({ current_bytes, history_bytes }: Size) => current_bytes + history_bytes;
const parts = ({ current_bytes, history_bytes }: Size) => [size(current_bytes), size(history_bytes)];
const prefixLink = (prefix: Key, separator: Key) =>
  element("a", { href: `#/keys?${query(prefix, separator)}` }, element("bdi", {}, show(prefix)));
const link = ({ name, is_prefix }: Size) => (is_prefix ? prefixLink(fromBase64(name), "/") : keyLink(fromBase64(name)));

/** Names the key or prefix that fills the largest entry. */
function cause([outer, ...below]: Size[]): HTMLElement[] {
  const inner = below.at(-1);
  if (!outer || !inner) return [];
  const kind = inner.history_bytes > inner.current_bytes ? "history" : "current data";
  const amount = ` with ${size(bytesOf(inner))}, mostly ${kind}.`;
  return [element("p", {}, "Most of ", link(outer), " is ", link(inner), amount)];
}

function exact({ total, entries, omitted, largest }: Exact, label: string): HTMLElement[] {
  if (entries.length === 0) return [quiet("There are no keys.")];
  const max = Math.max(1, bytesOf(total));
  const rows = entries.map((it) => [
    link(it),
    share(bytesOf(it), max, size(bytesOf(it))),
    ...parts(it),
    number(it.keys),
  ]);
  const more = omitted > 0 ? `, including ${number(omitted)} smaller ones that are not listed` : "";
  return [
    table(["Prefix or key", "Size", "Current", "History", "Keys"], rows, label),
    ...cause(largest),
    quiet(`${size(bytesOf(total))} in all${more}. These are the exact sizes of uncompressed keys and values.`),
  ];
}

function estimated({ prefixes, is_cut }: Estimated, separator: Key, label: string): HTMLElement[] {
  if (prefixes.length === 0) return [quiet("There are no keys.")];
  const max = Math.max(1, prefixes[0]?.bytes ?? 1);
  const rows = prefixes.map(({ key, keys, bytes, is_estimate }) => [
    prefixLink(fromBase64(key), separator),
    number(keys),
    share(bytes, max, `${is_estimate ? "about " : ""}${size(bytes)}`),
  ]);
  const why = separator === "/" ? "No reachable member reports exact sizes" : "Exact sizes need the separator /";
  const cut = is_cut ? " Some prefixes are not shown." : "";
  return [
    table(["Prefix", "Keys", "Size"], rows, label),
    quiet(`${why}, so these are estimated from a few values, and the history is missing.${cut}`),
  ];
}

export async function usage(separator: Key, signal: AbortSignal): Promise<HTMLElement[]> {
  const below = async (prefix: Key, label: string) => {
    const body = { prefix: toBase64(prefix), separator: toBase64(separator) };
    const sizes = await post<Exact | Estimated>("/api/usage", body, signal);
    return "total" in sizes ? exact(sizes, label) : estimated(sizes, separator, label);
  };
  try {
    return await below("", "Usage");
  } catch (error) {
    if (!hasStatus(error, DENIED)) throw error;
  }
  const prefixes = await readablePrefixes(signal);
  const shown = [quiet("You may not read all keys, so only the sizes of prefixes that you may read are shown.")];
  for (const prefix of prefixes.slice(0, READABLE_MAX))
    shown.push(element("h3", {}, prefixLink(prefix, separator)), ...(await below(prefix, `Usage of ${show(prefix)}`)));
  if (prefixes.length > READABLE_MAX) shown.push(quiet("Use etchedutl du for your other prefixes."));
  return shown;
}

export async function quotas(signal: AbortSignal): Promise<HTMLElement[]> {
  type Quotas = { quotas: { used: Size; limit_bytes: number }[]; is_unreadable: boolean };
  const found = await post<Quotas | null>("/api/quotas", {}, signal);
  if (!found) return [quiet("No reachable member enforces quotas, which etcd and etched before 0.2.0 cannot do.")];
  if (found.is_unreadable) return [problem("The stored quotas cannot be read, so none is enforced.")];
  if (found.quotas.length === 0) return [quiet("No prefix that you may read has a quota.")];
  const rows = found.quotas.map(({ used, limit_bytes: limit }) => {
    const bytes = bytesOf(used);
    const level = bytes < limit ? `${Math.floor((bytes * 100) / limit)} %` : "full";
    return [link(used), share(bytes, limit, `${size(bytes)} (${level})`), ...parts(used), size(limit)];
  });
  return [table(["Prefix", "Used", "Current", "History", "Quota"], rows, "Quotas")];
}
