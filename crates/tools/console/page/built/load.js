import { activity, gaps, who } from "./activity.js";
import { retrying } from "./api.js";
import { pause, update } from "./clock.js";
import { button, element, messageOf, problem, quiet, share, table } from "./element.js";
import { health } from "./health.js";
import { periodNote, Rates, watch } from "./rates.js";
import { counted, number, size } from "./text.js";
const PAUSE_MILLIS = 4500;
const LEADERS = 10;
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
const topRates = (all) => [...all]
    .filter(([, rate]) => rate > 0)
    .sort((a, b) => b[1] - a[1])
    .slice(0, ROWS_MAX);
function leaders(rows, ...measures) {
    const kept = new Set(measures.flatMap((of) => rows.toSorted((a, b) => of(b) - of(a)).slice(0, LEADERS)));
    return rows.filter((row) => kept.has(row));
}
const perSecond = (count, seconds) => (count / seconds).toFixed(1);
const bytesPerSecond = (bytes, seconds) => `${size(bytes / seconds)}/s`;
function callers(sample) {
    const { callers: all, members, seconds, is_approximate } = sample;
    if (members.length === 0)
        return gaps(sample);
    if (all.length === 0)
        return [quiet("There were no calls."), ...gaps(sample)];
    const top = Math.max(1, all[0]?.requests ?? 1);
    const rows = leaders(all, (it) => it.requests, (it) => it.received_bytes, (it) => it.sent_bytes).map((caller) => [
        who(caller),
        share(caller.requests, top, perSecond(caller.requests, seconds)),
        bytesPerSecond(caller.received_bytes, seconds),
        bytesPerSecond(caller.sent_bytes, seconds),
        caller.members.join(", "),
    ]);
    return [
        table(["Caller", "Requests per second", "Sent", "Received", "Members"], rows, "Callers"),
        periodNote(seconds * 1000),
        ...(is_approximate
            ? [quiet("There are too many callers or prefixes to count each, so these are lower bounds.")]
            : []),
        ...gaps(sample),
    ];
}
function prefixes({ prefixes: all, members, seconds }) {
    if (members.length === 0)
        return [quiet("No member reports its reads and writes by prefix.")];
    if (all.length === 0)
        return [quiet("No keys were read or written.")];
    const top = Math.max(1, ...all.flatMap(({ reads, writes }) => [reads, writes]));
    const rows = leaders(all, (it) => it.reads + it.writes, (it) => it.read_bytes, (it) => it.written_bytes).map((it) => [
        element("bdi", {}, it.prefix),
        share(it.writes, top, perSecond(it.writes, seconds)),
        bytesPerSecond(it.written_bytes, seconds),
        share(it.reads, top, perSecond(it.reads, seconds)),
        bytesPerSecond(it.read_bytes, seconds),
    ]);
    return [table(["Prefix", "Writes per second", "Written", "Reads per second", "Read"], rows, "Busiest prefixes")];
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
function watchers(sample, metrics) {
    const rows = sample.watchers
        .slice(0, ROWS_MAX)
        .map(({ owner, member, revisions, pending_events }, at) => [
        element("bdi", {}, sample.watched[at]),
        who(owner),
        member,
        counted(revisions, "revision"),
        number(pending_events),
    ]);
    const more = sample.watchers.length - rows.length + sample.omitted_watchers;
    const others = sample.missing.map(({ member }) => {
        const count = metrics?.members.find(({ name }) => name === member)?.metrics?.slow_watchers;
        const known = count === undefined ? "" : ` It has ${counted(count, "lagging watcher")}.`;
        return quiet(`${member} does not report whose watchers lag.${known}`);
    });
    const headers = ["Keys", "Owner", "Member", "Behind by", "Pending events"];
    const none = sample.members.length > 0 ? [quiet("No watchers are lagging.")] : [];
    return [
        ...(rows.length > 0 ? [table(headers, rows, "Lagging watchers")] : none),
        ...(more > 0 ? [quiet(`${number(more)} more are lagging.`)] : []),
        ...others,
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
    const body = () => element("div", {}, quiet("Measuring…"));
    const [callerList, prefixList, watcherList, callList] = [body(), body(), body(), body()];
    let metrics;
    const age = health.listen((latest, previous) => {
        metrics = latest;
        return update(callList, calls(latest, previous));
    }, signal);
    const watchKeys = () => offer.parentNode && offer.replaceWith(mostWrittenKeys(separator, signal));
    const offer = element("div", {}, element("div", { class: "bar" }, button("Watch all keys", watchKeys)));
    const follow = async () => {
        while (!signal.aborted) {
            try {
                const sample = await activity({ about: "load" }, signal);
                update(callerList, callers(sample));
                update(prefixList, prefixes(sample));
                update(watcherList, watchers(sample, metrics));
                if (sample.missing.some(({ reason }) => reason === "unsupported"))
                    watchKeys();
            }
            catch (error) {
                update(callerList, [problem(error)]);
                for (const list of [prefixList, watcherList])
                    update(list, [quiet("Unknown, because the sample failed.")]);
            }
            await pause(PAUSE_MILLIS, signal);
        }
    };
    void follow();
    return element("div", { class: "sections" }, element("h1", { class: "unseen" }, "Load"), part("Callers", callerList), part("Busiest prefixes", prefixList), part("Lagging watchers", watcherList), element("div", { class: "columns" }, part("Most written keys", offer), part("Calls", age, callList)));
}
