import { ask } from "./api.js";
import { element, problem, share, table } from "./element.js";
import { Latency } from "./latency.js";
import { range } from "./rights.js";
import { duration, fromBase64, number, query, show, size, toBase64 } from "./text.js";
const REFRESH_MILLIS = 5000;
let latency;
export class Cluster {
    separator;
    element;
    parts = new Map();
    timer = 0;
    isStopped = false;
    constructor(separator) {
        this.separator = separator;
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
    async start() {
        await Promise.all(SECTIONS.map(([name, load]) => this.part(name, load)));
    }
    stop() {
        this.isStopped = true;
        clearTimeout(this.timer);
    }
    async part(name, load) {
        const body = this.parts.get(name);
        const parts = await load(this.separator).catch((error) => [problem(error)]);
        const hadFocus = body?.contains(document.activeElement);
        body?.replaceChildren(...parts);
        if (hadFocus)
            body?.querySelector(".wide")?.focus({ preventScroll: true });
        if (load === members && !this.isStopped)
            this.timer = window.setTimeout(() => void this.part(name, load), REFRESH_MILLIS);
    }
}
async function members() {
    const { members: all, alarms, cluster_id, revision } = await ask("/api/members", {});
    const newest = Math.max(...all.map(({ status }) => status?.applied_index ?? 0));
    all.sort((a, b) => a.name.localeCompare(b.name));
    const rows = all.map(({ id, name, urls, is_learner, status, error }) => {
        const role = status?.is_leader ? "leader" : is_learner ? "learner" : status ? "follower" : "no answer";
        const title = element("div", {}, element("strong", {}, name || "(not started)"), element("div", { class: "quiet" }, urls.join(", ") || id));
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
            element("div", {}, `${size(status.database_bytes)}${quota}`, element("div", { class: "quiet" }, `${size(status.used_bytes)} in use`)),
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
        element("p", { class: "quiet" }, `Cluster ${cluster_id}, revision ${number(revision)}. ${warnings.length ? "" : "No alarms."}`),
    ];
}
async function leases() {
    const { count, asked, soonest } = await ask("/api/leases", {});
    if (count === 0)
        return [element("p", { class: "quiet" }, "There are no leases.")];
    const rows = soonest.map((lease) => [
        element("code", {}, lease.id),
        duration(lease.seconds),
        duration(lease.granted_seconds),
    ]);
    const all = count === 1 ? "One lease." : `${number(count)} leases.`;
    const text = asked < count ? `${all} These end first among ${number(asked)} of them.` : `${all} Those that end first:`;
    return [element("p", { class: "quiet" }, text), table(["Lease", "Ends in", "Granted for"], rows, "Leases")];
}
async function users() {
    const { is_enabled, is_all, users: all, roles } = await ask("/api/users", {});
    const text = !is_enabled
        ? "Authentication is disabled: everybody may do everything."
        : `Authentication is enabled.${is_all ? "" : " Only root sees the other users."}`;
    const state = element("p", { class: "quiet" }, text);
    if (all.length + roles.length === 0)
        return [state];
    const rights = (permissions) => element("ul", {}, ...permissions.map((permission) => element("li", {}, `${permission.access} `, element("bdi", {}, range(permission)))));
    return [
        state,
        table(["User", "Roles"], all.map(({ name, roles: own }) => [name, own.join(", ") || "none"]), "Users"),
        table(["Role", "Rights"], roles.map(({ name, permissions }) => [name, name === "root" ? "everything" : rights(permissions)]), "Roles"),
    ];
}
async function usage(separator) {
    const { prefixes, is_cut } = await ask("/api/usage", { separator: toBase64(separator) });
    if (prefixes.length === 0)
        return [element("p", { class: "quiet" }, "There are no keys.")];
    const most = Math.max(1, prefixes[0]?.bytes ?? 1);
    const rows = prefixes.map(({ key, keys, bytes, is_estimate }) => [
        element("a", { href: `#/keys?${query(fromBase64(key), separator)}` }, element("bdi", {}, show(fromBase64(key)))),
        number(keys),
        share(bytes, most, `${is_estimate ? "about " : ""}${size(bytes)}`),
    ]);
    const text = `Newest revisions only; sizes are estimated from a few values.${is_cut ? " There are more prefixes." : ""}`;
    return [table(["Prefix", "Keys", "Size"], rows, "Usage"), element("p", { class: "quiet" }, text)];
}
const SECTIONS = [
    ["Members", members],
    ["Prefixes", usage],
    ["Leases", leases],
    ["Users and roles", users],
];
