import { ApiError, COMPACTED, lines, UNAVAILABLE } from "./api.js";
import { update } from "./clock.js";
import { element, keyLink, quiet, share, table } from "./element.js";
import { PERIOD_MAX_MILLIS } from "./health.js";
import { fromBase64, query, show, size, toBase64 } from "./text.js";
const PERIOD_MIN_MILLIS = 1000;
const ROWS_MAX = 12;
export async function watch(prefix, revision, receive, signal) {
    for await (const batch of lines("/api/events", { prefix: toBase64(prefix), revision }, signal)) {
        receive(batch);
        if (batch.end === null)
            continue;
        throw new ApiError(batch.end.status === COMPACTED ? UNAVAILABLE : batch.end.status, batch.end.error);
    }
    throw new ApiError(UNAVAILABLE, "The watch has ended.");
}
export const periodNote = (millis) => quiet(`Average over the last ${Math.round(millis / 1000)} s.`);
function add(counts, key, changes, bytes) {
    const sum = counts.get(key);
    counts.set(key, { changes: changes + (sum?.changes ?? 0), bytes: bytes + (sum?.bytes ?? 0) });
}
export class Rates {
    separator;
    keyTable = element("div", { class: "rates" });
    folderTable = element("div", { class: "rates" });
    startedAt;
    received = [];
    constructor(separator) {
        this.separator = separator;
        this.stop("Connecting…");
    }
    count({ events, end }) {
        if (end !== null)
            return;
        const at = Date.now();
        if (this.startedAt === undefined)
            this.say("Measuring…");
        this.startedAt ??= at;
        this.received.push({ at, events: events.filter((event) => !event.is_replayed) });
        while ((this.received[0]?.at ?? at) < at - PERIOD_MAX_MILLIS)
            this.received.shift();
    }
    stop(text) {
        [this.startedAt, this.received] = [undefined, []];
        this.say(text);
    }
    say(text) {
        for (const part of [this.keyTable, this.folderTable])
            update(part, [quiet(text)]);
    }
    draw(period) {
        if (this.startedAt === undefined)
            return;
        const now = Date.now();
        const millis = Math.min(period, now - this.startedAt);
        if (millis < PERIOD_MIN_MILLIS) {
            this.say("Measuring…");
            return;
        }
        const [keys, folders, groups] = [new Map(), new Map(), new Map()];
        for (const { events } of this.received.filter(({ at }) => at >= now - millis))
            for (const { key, bytes } of events)
                add(keys, fromBase64(key), 1, bytes);
        for (const [key, { changes, bytes }] of keys)
            add(folders, folderOf(key, this.separator) || key, changes, bytes);
        const common = commonFolder([...folders.keys()], this.separator);
        for (const [folder, { changes, bytes }] of folders) {
            const end = this.separator === "" ? -1 : folder.indexOf(this.separator, common.length);
            add(groups, end < 0 ? folder : folder.slice(0, end + this.separator.length), changes, bytes);
        }
        const folderLink = (prefix) => element("a", { href: `#/live?${query(prefix, this.separator)}` }, element("bdi", {}, show(prefix)));
        const link = (key) => keyLink(key, query("", this.separator));
        update(this.keyTable, ranking(keys, millis, link, "Key", "Most written keys"));
        update(this.folderTable, ranking(groups, millis, folderLink, "Prefix", "Changes per second"));
    }
}
function ranking(counts, millis, link, header, label) {
    const seconds = millis / 1000;
    const ranked = [...counts].sort((a, b) => b[1].changes - a[1].changes).slice(0, ROWS_MAX);
    if (!ranked[0])
        return [quiet(`Nothing has changed in the last ${Math.round(seconds)} s.`)];
    const top = ranked[0][1].changes;
    const rows = ranked.map(([key, { changes, bytes }]) => [
        link(key),
        share(changes, top, (changes / seconds).toFixed(1)),
        `${size(bytes / seconds)}/s`,
    ]);
    return [table([header, "Per second", "Values"], rows, label), periodNote(millis)];
}
export function folderOf(key, separator) {
    const end = separator === "" ? -1 : key.lastIndexOf(separator);
    return end < 0 ? "" : key.slice(0, end + separator.length);
}
function commonFolder(folders, separator) {
    let common = folders[0] ?? "";
    for (const folder of folders) {
        while (!folder.startsWith(common))
            common = folderOf(common.slice(0, -1), separator);
    }
    return common;
}
