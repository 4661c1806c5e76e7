// The samples of `etchedutl top`: who calls, watches and renews. Only etched members contribute to them.

import { post } from "./api.js";
import { element, quiet } from "./element.js";
import { show, utf8 } from "./text.js";

export interface Party {
  kind: "user" | "certificate" | "address";
  name: string;
  address?: string;
}

export interface Renewal {
  id: string;
  renewer: Party;
  is_renewed: boolean;
  idle_seconds: number;
  ttl: number;
}

export interface Contender {
  lease: string | null;
  renewer: Party | null;
}

/** The report of `etchedutl top -w json`. Its keys are already escaped, and its loads are sums over `seconds`. */
export interface Activity {
  seconds: number;
  only_user: string | null;
  members: string[];
  missing: { member: string; reason: string; text: string }[];
  callers: (Party & { requests: number; received_bytes: number; sent_bytes: number; members: string[] })[];
  prefixes: { prefix: string; reads: number; read_bytes: number; writes: number; written_bytes: number }[];
  is_approximate: boolean;
  watchers: { owner: Party; member: string; revisions: number; pending_events: number }[];
  /** The keys of each watcher. */
  watched: string[];
  omitted_watchers: number;
  locks: { name: string; holder: Contender | null; waiters: Contender[]; waiter_count: number }[];
  leases: Renewal[];
}

type Query = { about: "load" | "leases" } | { about: "lease"; id: string };

export const activity = (query: Query, signal: AbortSignal): Promise<Activity> => post("/api/activity", query, signal);

/** Names a client as `top` does. A name may contain any character, so it is escaped like a key. */
export function who({ kind, name, address }: Party): HTMLElement {
  if (kind === "address") return element("code", {}, address ?? name);
  const from = address && element("span", { class: "quiet" }, ` (${address})`);
  return element("span", {}, `${kind} `, element("bdi", {}, show(utf8(name))), from);
}

/** Says whose clients a sample leaves out. */
export function gaps({ only_user, missing }: Activity): HTMLElement[] {
  return [
    ...(only_user === null ? [] : [quiet("You lack the root role, so only your own clients are named.")]),
    ...missing.map(({ text }) => quiet(`Not seen: ${text}`)),
  ];
}
