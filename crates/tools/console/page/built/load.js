import { retrying } from "./api.js";
import { update } from "./clock.js";
import { element, messageOf, quiet, share, table } from "./element.js";
import { health } from "./health.js";
import { periodNote, Rates, watch } from "./rates.js";
import { counted, number, size } from "./text.js";
const ROWS_MAX = 20;
function rates(latest, previous, counters) {
    const sums = new Map();
    for (const { id, metrics } of latest.members) {
        const old = previous.members.find((member) => member.id === id)?.metrics;
        if (!metrics || !old)
            continue;
        const before = new Map(counters(old));
        for (const [name, count] of counters(metrics)) {
            const earlier = before.get(name) ?? 0;
            const added = count >= earlier ? count - earlier : count;
            sums.set(name, (sums.get(name) ?? 0) + (added * 1000) / (latest.at - previous.at));
        }
    }
    return sums;
}
const names = (members) => members.map(({ name, id }) => name || id).join(", ");
const topRates = (all) => [...all]
    .filter(([, rate]) => rate > 0)
    .sort((a, b) => b[1] - a[1])
    .slice(0, ROWS_MAX);
function missingDataNotes(members, what) {
    const onEtcd = members.filter(({ metrics }) => metrics?.is_etched === false);
    const missing = members.filter(({ metrics }) => !metrics);
    return [
        ...(onEtcd.length > 0 ? [quiet(`etcd does not report ${what} (${names(onEtcd)}).`)] : []),
        ...(missing.length > 0 ? [quiet(`There are no metrics from ${names(missing)}.`)] : []),
    ];
}
function clients(latest, previous) {
    const { members } = latest;
    const notes = missingDataNotes(members, "which client sends the requests. The calls and keys below may identify it");
    if (!members.some(({ metrics }) => metrics?.is_etched))
        return notes;
    if (!previous)
        return [quiet("Measuring…")];
    const ratesOf = (name) => rates(latest, previous, ({ clients }) => Object.entries(clients).map(([address, client]) => [address, client[name]]));
    const [requests, received, sent] = [ratesOf("requests"), ratesOf("received_bytes"), ratesOf("sent_bytes")];
    const addresses = new Set([requests, sent, received].flatMap((all) => topRates(all).map(([address]) => address)));
    const top = Math.max(1, ...requests.values());
    const rows = [...addresses].map((address) => [
        element("code", {}, address),
        share(requests.get(address) ?? 0, top, (requests.get(address) ?? 0).toFixed(1)),
        `${size(received.get(address) ?? 0)}/s`,
        `${size(sent.get(address) ?? 0)}/s`,
    ]);
    const note = quiet("Clients are identified by address. This console is one of them.");
    return [
        table(["Client", "Requests per second", "Sent", "Received"], rows, "Clients"),
        periodNote(latest.at - previous.at),
        note,
        ...notes,
    ];
}
function calls(latest, previous) {
    if (!previous)
        return [quiet("Measuring…")];
    const all = rates(latest, previous, (metrics) => Object.entries(metrics.calls));
    const top = Math.max(1, ...all.values());
    const rows = topRates(all).map(([name, rate]) => [name, share(rate, top, rate.toFixed(1))]);
    if (rows.length === 0)
        return [quiet("The metrics show no calls.")];
    return [table(["Call", "Per second"], rows, "Calls"), periodNote(latest.at - previous.at)];
}
function watchers({ members }) {
    const rows = members.flatMap(({ id, name, metrics }) => {
        if (!metrics?.is_etched)
            return metrics?.slow_watchers ? [["unknown", name || id, number(metrics.slow_watchers), "", ""]] : [];
        return Object.entries(metrics.clients)
            .filter(([, client]) => client.slow_watchers > 0)
            .sort((a, b) => b[1].lag_revisions - a[1].lag_revisions)
            .slice(0, ROWS_MAX)
            .map(([address, { slow_watchers, lag_revisions, pending_events }]) => [
            address,
            name || id,
            number(slow_watchers),
            counted(lag_revisions, "revision"),
            number(pending_events),
        ]);
    });
    const headers = ["Client", "Member", "Watchers", "Behind by", "Pending events"];
    const none = members.some(({ metrics }) => metrics) ? [quiet("No watchers are lagging.")] : [];
    return [
        ...(rows.length > 0 ? [table(headers, rows, "Lagging watchers")] : none),
        ...missingDataNotes(members, "which clients have lagging watchers"),
    ];
}
function mostWrittenKeys(separator, signal) {
    const keys = new Rates(separator);
    health.listen((latest, previous = latest) => keys.draw(latest.at - previous.at), signal);
    const stop = (error, advice = "") => keys.stop(`Cannot watch all keys. ${messageOf(error)} ${advice}`);
    retrying(() => watch("", 0, (batch) => keys.count(batch), signal), stop, signal).catch((error) => stop(error, "Use the Live tab to watch one prefix."));
    return keys.keyTable;
}
export function loadView(separator, signal) {
    const part = (title, ...children) => element("section", {}, element("h2", {}, title), ...children);
    const sampled = (title, draw) => {
        const body = element("div", {}, quiet("Measuring…"));
        return part(title, health.listen((latest, previous) => update(body, draw(latest, previous)), signal), body);
    };
    return element("div", { class: "sections" }, element("h1", { class: "unseen" }, "Load"), sampled("Clients", clients), element("div", { class: "columns" }, part("Most written keys", mostWrittenKeys(separator, signal)), sampled("Calls", calls)), sampled("Lagging watchers", watchers));
}
