// The state of the cluster: members, alarms, prefixes, leases and users.

import { ask } from "./api.js";
import { element, problem, share, table } from "./element.js";
import { Latency } from "./latency.js";
import { type Permission, range, type Users } from "./rights.js";
import { duration, fromBase64, type Key, number, query, show, size, toBase64 } from "./text.js";

interface Status {
  version: string;
  is_leader: boolean;
  database_bytes: number;
  used_bytes: number;
  quota_bytes: number;
  raft_term: number;
  raft_index: number;
  applied_index: number;
  errors: string[];
  answer_millis: number;
}

interface Members {
  cluster_id: string;
  revision: number;
  members: {
    id: string;
    name: string;
    urls: string[];
    is_learner: boolean;
    status: Status | null;
    error: string | null;
  }[];
  alarms: { member: string; alarm: string }[];
}

interface Leases {
  count: number;
  asked: number;
  soonest: { id: string; seconds: number; granted_seconds: number }[];
}

interface Usage {
  prefixes: { key: string; keys: number; bytes: number; is_estimate: boolean }[];
  is_cut: boolean;
}

type Load = (separator: Key) => Promise<HTMLElement[]>;

const REFRESH_MILLIS = 5000;

let latency: Latency | undefined;

export class Cluster {
  readonly element: HTMLElement;
  private readonly parts = new Map<string, HTMLElement>();
  private timer = 0;
  private isStopped = false;

  constructor(private readonly separator: Key) {
    latency ??= new Latency();
    const sections = SECTIONS.map(([name]) => {
      const body = element("div", {}, element("p", { class: "quiet" }, "Loading…"));
      this.parts.set(name, body);
      return element("section", {}, element("h2", {}, name), body);
    });
    const text = "The time to sync the log, which each write waits for: 99 of 100 syncs were faster.";
    const title = element("h2", {}, "Write latency");
    sections.splice(1, 0, element("section", {}, title, element("p", { class: "quiet" }, text), latency.element));
    this.element = element("div", { class: "cluster" }, element("h1", { class: "unseen" }, "Cluster"), ...sections);
  }

  async start(): Promise<void> {
    await Promise.all(SECTIONS.map(([name, load]) => this.part(name, load)));
  }

  stop(): void {
    this.isStopped = true;
    clearTimeout(this.timer);
  }

  private async part(name: string, load: Load): Promise<void> {
    const body = this.parts.get(name);
    const parts = await load(this.separator).catch((error) => [problem(error)]);
    const hadFocus = body?.contains(document.activeElement);
    body?.replaceChildren(...parts);
    if (hadFocus) body?.querySelector<HTMLElement>(".wide")?.focus({ preventScroll: true });
    // The next request waits for this one: a browser has only six connections to the console.
    if (load === members && !this.isStopped)
      this.timer = window.setTimeout(() => void this.part(name, load), REFRESH_MILLIS);
  }
}

async function members(): Promise<HTMLElement[]> {
  const { members: all, alarms, cluster_id, revision } = await ask<Members>("/api/members", {});
  const newest = Math.max(...all.map(({ status }) => status?.applied_index ?? 0));
  all.sort((a, b) => a.name.localeCompare(b.name));
  const rows = all.map(({ id, name, urls, is_learner, status, error }) => {
    const role = status?.is_leader ? "leader" : is_learner ? "learner" : status ? "follower" : "no answer";
    const title = element(
      "div",
      {},
      element("strong", {}, name || "(not started)"),
      element("div", { class: "quiet" }, urls.join(", ") || id),
    );
    const state = element("span", { class: status?.is_leader ? "state good" : status ? "" : "state bad" }, role);
    if (!status) {
      title.append(element("div", { class: "problem" }, error ?? ""));
      return [title, state, "", "", "", ""];
    }
    const behind = newest - status.applied_index;
    const quota = status.quota_bytes > 0 ? ` of ${size(status.quota_bytes)}` : "";
    return [
      title,
      state,
      status.version,
      behind > 0 ? `${number(behind)} entries` : "none",
      element(
        "div",
        {},
        `${size(status.database_bytes)}${quota}`,
        element("div", { class: "quiet" }, `${size(status.used_bytes)} in use`),
      ),
      `${number(status.answer_millis)} ms`,
    ];
  });
  const warnings = [
    ...alarms.map(({ member, alarm }) => `Alarm ${alarm} of member ${member}`),
    ...all.flatMap(({ name, status }) => (status?.errors ?? []).map((error) => `${name}: ${error}`)),
  ];
  return [
    ...[...new Set(warnings)].map((warning) => element("p", { class: "problem" }, warning)),
    table(["Member", "Role", "Version", "Lag", "Database", "Answered in"], rows, "Members"),
    element(
      "p",
      { class: "quiet" },
      `Cluster ${cluster_id}, revision ${number(revision)}. ${warnings.length ? "" : "No alarms."}`,
    ),
  ];
}

async function leases(): Promise<HTMLElement[]> {
  const { count, asked, soonest } = await ask<Leases>("/api/leases", {});
  if (count === 0) return [element("p", { class: "quiet" }, "There are no leases.")];
  const rows = soonest.map((lease) => [
    element("code", {}, lease.id),
    duration(lease.seconds),
    duration(lease.granted_seconds),
  ]);
  const all = count === 1 ? "One lease." : `${number(count)} leases.`;
  const text =
    asked < count ? `${all} These end first among ${number(asked)} of them.` : `${all} Those that end first:`;
  return [element("p", { class: "quiet" }, text), table(["Lease", "Ends in", "Granted for"], rows, "Leases")];
}

async function users(): Promise<HTMLElement[]> {
  const { is_enabled, is_all, users: all, roles } = await ask<Users>("/api/users", {});
  const text = !is_enabled
    ? "Authentication is disabled: everybody may do everything."
    : `Authentication is enabled.${is_all ? "" : " Only root sees the other users."}`;
  const state = element("p", { class: "quiet" }, text);
  if (all.length + roles.length === 0) return [state];
  const rights = (permissions: Permission[]) =>
    element(
      "ul",
      {},
      ...permissions.map((permission) =>
        element("li", {}, `${permission.access} `, element("bdi", {}, range(permission))),
      ),
    );
  return [
    state,
    table(
      ["User", "Roles"],
      all.map(({ name, roles: own }) => [name, own.join(", ") || "none"]),
      "Users",
    ),
    table(
      ["Role", "Rights"],
      roles.map(({ name, permissions }) => [name, name === "root" ? "everything" : rights(permissions)]),
      "Roles",
    ),
  ];
}

async function usage(separator: Key): Promise<HTMLElement[]> {
  const { prefixes, is_cut } = await ask<Usage>("/api/usage", { separator: toBase64(separator) });
  if (prefixes.length === 0) return [element("p", { class: "quiet" }, "There are no keys.")];
  const most = Math.max(1, prefixes[0]?.bytes ?? 1);
  const rows = prefixes.map(({ key, keys, bytes, is_estimate }) => [
    element("a", { href: `#/keys?${query(fromBase64(key), separator)}` }, element("bdi", {}, show(fromBase64(key)))),
    number(keys),
    share(bytes, most, `${is_estimate ? "about " : ""}${size(bytes)}`),
  ]);
  const text = `Newest revisions only; sizes are estimated from a few values.${is_cut ? " There are more prefixes." : ""}`;
  return [table(["Prefix", "Keys", "Size"], rows, "Usage"), element("p", { class: "quiet" }, text)];
}

const SECTIONS: [string, Load][] = [
  ["Members", members],
  ["Prefixes", usage],
  ["Leases", leases],
  ["Users and roles", users],
];
