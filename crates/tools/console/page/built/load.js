import { pause, update } from "./clock.js";
import { element, quiet, share, table } from "./element.js";
import { health } from "./health.js";
import { Rates, watch } from "./rates.js";
import { counted, number, size } from "./text.js";
const ROWS_MAX = 20;
const RETRY_MILLIS = 3000;
function rates(counters) {
    if (health.samples.length < 2)
        return undefined;
    const sums = new Map();
    const now = health.samples.at(-1);
    for (const { id, metrics } of now?.members ?? []) {
        const metricsOf = (sample) => sample.members.find((member) => member.id === id)?.metrics;
        const first = health.samples.find(metricsOf);
        const old = first && metricsOf(first);
        if (!now || !metrics || !old || first === now)
            continue;
        const before = new Map(counters(old));
        for (const [name, count] of counters(metrics)) {
            const earlier = before.get(name) ?? 0;
            const added = count >= earlier ? count - earlier : count;
            sums.set(name, (sums.get(name) ?? 0) + (added * 1000) / (now.at - first.at));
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
function clients({ members }) {
    const notes = missingDataNotes(members, "which client sends the requests. The calls and keys below may identify it");
    if (!members.some(({ metrics }) => metrics?.is_etched))
        return notes;
    const [requests, received, sent] = ["requests", "received_bytes", "sent_bytes"].map((name) => rates((metrics) => Object.entries(metrics.clients).map(([address, client]) => [address, client[name]])));
    if (!requests || !received || !sent)
        return [quiet("Measuring…")];
    const addresses = new Set([requests, sent, received].flatMap((all) => topRates(all).map(([address]) => address)));
    const top = Math.max(1, ...requests.values());
    const rows = [...addresses].map((address) => [
        element("code", {}, address),
        share(requests.get(address) ?? 0, top, (requests.get(address) ?? 0).toFixed(1)),
        `${size(received.get(address) ?? 0)}/s`,
        `${size(sent.get(address) ?? 0)}/s`,
    ]);
    const note = quiet("Clients are identified by address. This console is one of them.");
    return [table(["Client", "Requests per second", "Sent", "Received"], rows, "Clients"), note, ...notes];
}
function calls() {
    const all = rates((metrics) => Object.entries(metrics.calls));
    if (!all)
        return [quiet("Measuring…")];
    const top = Math.max(1, ...all.values());
    const rows = topRates(all).map(([name, rate]) => [name, share(rate, top, rate.toFixed(1))]);
    return [rows.length > 0 ? table(["Call", "Per second"], rows, "Calls") : quiet("The metrics show no calls.")];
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
async function countKeys(keys, signal) {
    keys.clear("Connecting…");
    while (!signal.aborted) {
        let timer = 0;
        const receive = ({ events, end }) => {
            if (timer === 0 && end === null) {
                timer = window.setInterval(() => keys.draw(), 1000);
                keys.draw();
            }
            for (const event of events)
                keys.count(event);
        };
        const error = await watch("", 0, receive, signal).catch((end) => end);
        clearInterval(timer);
        keys.clear(`Cannot watch all keys. ${error.message} Use the Live tab to watch one prefix.`);
        await pause(RETRY_MILLIS, signal);
    }
}
export function loadView(separator, signal) {
    const part = (title, ...children) => element("section", {}, element("h2", {}, title), ...children);
    const sampled = (title, draw) => {
        const body = element("div", {}, quiet("Measuring…"));
        return part(title, health.listen((sample) => update(body, draw(sample)), signal), body);
    };
    const keys = new Rates(separator);
    void countKeys(keys, signal);
    return element("div", { class: "sections" }, element("h1", { class: "unseen" }, "Load"), sampled("Clients", clients), element("div", { class: "columns" }, part("Most written keys", keys.keyTable), sampled("Calls", calls)), sampled("Lagging watchers", watchers));
}
