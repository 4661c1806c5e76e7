import { ask } from "./api.js";
import { loading, section, update } from "./clock.js";
import { element, quiet, share, table } from "./element.js";
import { answers, health, isOutOfReach, lagOf } from "./health.js";
import { latency } from "./latency.js";
import { leases } from "./leases.js";
import { range } from "./rights.js";
import { fromBase64, number, query, show, size, toBase64 } from "./text.js";
const RARE_MILLIS = 60_000;
export function clusterView(separator, signal) {
    const list = element("div", {}, loading());
    const age = health.listen((sample) => update(list, members(sample)), signal);
    return element("div", { class: "sections" }, element("h1", { class: "unseen" }, "Cluster"), element("section", {}, element("h2", {}, "Members"), age, list), latency(signal), section("Prefixes", () => usage(separator, signal), signal, RARE_MILLIS), section("Leases", () => leases(signal), signal), section("Users and roles", () => users(signal), signal, RARE_MILLIS));
}
function roleOf(member, all) {
    const { status } = member;
    if (member.metrics?.is_repairing)
        return "under repair";
    if (!status)
        return answers(member) ? "running" : isOutOfReach(member, all) ? "out of reach" : "no answer";
    if (!status.has_leader)
        return "no leader";
    return status.is_leader ? "leader" : member.is_learner ? "learner" : "follower";
}
function row(member, all) {
    const { id, name, urls, status, error, metrics } = member;
    const role = roleOf(member, all);
    const isBad = ["no answer", "no leader", "under repair"].includes(role);
    const title = element("div", {}, element("strong", {}, name || "(not started)"), quiet(urls.join(", ")));
    const state = element("span", { class: isBad ? "state bad" : role === "leader" ? "state good" : "" }, role);
    const first = [title, element("code", {}, id), state];
    const server = !metrics ? "etcd or etched" : metrics.is_etched ? "etched" : "etcd";
    if (!status) {
        title.append(element("div", { class: isBad ? "problem" : "quiet" }, error));
        return [...first, metrics ? server : "", "", "", ""];
    }
    const behind = lagOf(member, all);
    const quota = status.quota_bytes > 0 ? ` of ${size(status.quota_bytes)}` : "";
    return [
        ...first,
        element("div", {}, element("div", {}, server), quiet(`${metrics?.is_etched ? "as etcd " : ""}${status.version}`)),
        behind > 0 ? `${number(behind)} ${behind === 1 ? "entry" : "entries"}` : "none",
        element("div", {}, `${size(status.database_bytes)}${quota}`, quiet(`${size(status.used_bytes)} in use`)),
        `${number(status.answer_millis)} ms`,
    ];
}
function members({ members: all, alarms, cluster_id }) {
    const revision = Math.max(...all.map(({ status }) => status?.revision ?? 0));
    const facts = revision > 0 ? `, revision ${number(revision)}. ${alarms.length ? "" : "No alarms."}` : ".";
    const rows = all.map((member) => row(member, all));
    return [
        table(["Member", "ID", "Role", "Server", "Lag", "Database", "Answered in"], rows, "Members"),
        quiet(`Cluster ${cluster_id}${facts}`),
    ];
}
async function users(signal) {
    const { is_enabled, is_all, users: all, roles } = await ask("/api/users", {}, signal);
    const text = !is_enabled
        ? "Authentication is disabled: everybody may do everything."
        : `Authentication is enabled.${is_all ? "" : " Only root sees the other users."}`;
    const state = quiet(text);
    if (all.length + roles.length === 0)
        return [state];
    const rights = (permissions) => element("ul", {}, ...permissions.map((permission) => element("li", {}, `${permission.access} `, element("bdi", {}, range(permission)))));
    return [
        state,
        table(["User", "Roles"], all.map(({ name, roles: own }) => [name, own.join(", ") || "none"]), "Users"),
        table(["Role", "Rights"], roles.map(({ name, permissions }) => [name, name === "root" ? "everything" : rights(permissions)]), "Roles"),
    ];
}
async function usage(separator, signal) {
    const { prefixes, is_cut } = await ask("/api/usage", { separator: toBase64(separator) }, signal);
    if (prefixes.length === 0)
        return [quiet("There are no keys.")];
    const most = Math.max(1, prefixes[0]?.bytes ?? 1);
    const rows = prefixes.map(({ key, keys, bytes, is_estimate }) => [
        element("a", { href: `#/keys?${query(fromBase64(key), separator)}` }, element("bdi", {}, show(fromBase64(key)))),
        number(keys),
        share(bytes, most, `${is_estimate ? "about " : ""}${size(bytes)}`),
    ]);
    const text = `Newest revisions only; sizes are estimated from a few values.${is_cut ? " There are more prefixes." : ""}`;
    return [table(["Prefix", "Keys", "Size"], rows, "Usage"), quiet(text)];
}
