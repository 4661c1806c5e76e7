// The Cluster tab: members, latency, prefixes, quotas, leases and users.

import { post } from "./api.js";
import { loading, section, update } from "./clock.js";
import { element, quiet, table } from "./element.js";
import { health, type Member, type Row, type Sample } from "./health.js";
import { latency } from "./latency.js";
import { leases } from "./leases.js";
import { type Permission, range, type Users } from "./rights.js";
import { quotas, usage } from "./space.js";
import { duration, type Key, number, size } from "./text.js";

/**
 * The refresh interval for expensive sections. Estimating sizes takes many reads, and etcd logs every request about
 * users.
 */
const SLOW_REFRESH_MILLIS = 60_000;

export function clusterView(separator: Key, signal: AbortSignal): HTMLElement {
  const list = element("div", {}, loading());
  const age = health.listen((sample) => update(list, members(sample)), signal);
  return element(
    "div",
    { class: "sections" },
    element("h1", { class: "unseen" }, "Cluster"),
    element("section", {}, element("h2", {}, "Members"), age, list),
    section("Prefixes", () => usage(separator, signal), signal, SLOW_REFRESH_MILLIS),
    section("Quotas", () => quotas(signal), signal, SLOW_REFRESH_MILLIS),
    latency(signal),
    section("Leases", () => leases(signal), signal),
    section("Users and roles", () => users(signal), signal, SLOW_REFRESH_MILLIS),
  );
}

function cells(row: Row, member?: Member): (HTMLElement | string)[] {
  const { id, role, state, lag, server, version, usedBytes, quotaBytes, freeBytes, syncSeconds } = row;
  const isBad = !["serving", "running", "unknown"].includes(state);
  const name = element("strong", {}, member?.name || "(no name)");
  const title = element("div", {}, name, quiet(member?.urls.join(", ") ?? ""));
  if (member?.error) title.append(element("div", { class: isBad ? "problem" : "quiet" }, member.error));
  const release = quiet(server === "etched" ? `${row.release ?? ""} as etcd ${version}` : `${version}`);
  const quota = quotaBytes === null ? "" : ` of ${size(quotaBytes)}`;
  const free = quiet(freeBytes === null ? "" : `${size(freeBytes)} free on disk`);
  return [
    title,
    element("code", {}, id),
    role ?? "",
    element("span", { class: isBad ? "state bad" : state === "serving" ? "state good" : "" }, state),
    version === null ? "" : element("div", {}, element("div", {}, server ?? "etcd or etched"), release),
    lag === null ? "" : lag > 0 ? `${number(lag)} ${lag === 1 ? "entry" : "entries"}` : "none",
    usedBytes === null ? "" : element("div", {}, `${size(usedBytes)}${quota}`, free),
    syncSeconds === null ? "" : `${(syncSeconds * 1000).toFixed(1)} ms`,
    row.uptimeSeconds === null ? "" : duration(row.uptimeSeconds),
  ];
}

function members({ members: all, revision, report }: Sample): HTMLElement[] {
  const rows = report.members.map((row, at) => cells(row, all[at]));
  const facts = revision === null ? "" : ` Cluster ${report.clusterId}, revision ${number(revision)}.`;
  return [
    table(["Member", "ID", "Role", "State", "Server", "Lag", "Database", "Sync", "Uptime"], rows, "Members"),
    quiet(`${report.summary}${facts}`),
    ...report.unseen.map(({ text }) => quiet(`Not seen: ${text}`)),
  ];
}

async function users(signal: AbortSignal): Promise<HTMLElement[]> {
  const { is_enabled, is_all, users: all, roles } = await post<Users>("/api/users", {}, signal);
  const text = !is_enabled
    ? "Authentication is disabled: all clients have full access."
    : `Authentication is enabled.${is_all ? "" : " Only root can list other users."}`;
  const state = quiet(text);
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
      all.map(({ name, roles: granted }) => [name, granted.join(", ") || "none"]),
      "Users",
    ),
    table(
      ["Role", "Permissions"],
      roles.map(({ name, permissions }) => [name, name === "root" ? "everything" : rights(permissions)]),
      "Roles",
    ),
  ];
}
