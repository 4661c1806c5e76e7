import { lines } from "./api.js";
import { update } from "./clock.js";
import { element, keyLink, quiet, share, table } from "./element.js";
import { fromBase64, query, show, size, toBase64 } from "./text.js";
const WINDOW_SECONDS = 10;
const ROWS_MAX = 12;
export async function watch(prefix, revision, receive, signal) {
    for await (const batch of lines("/api/events", { prefix: toBase64(prefix), revision }, signal)) {
        receive(batch);
        if (batch.end !== null)
            throw new Error(batch.end);
    }
    throw new Error("The watch has ended.");
}
function add(counts, key, changes, bytes) {
    const sum = counts.get(key);
    counts.set(key, { changes: changes + (sum?.changes ?? 0), bytes: bytes + (sum?.bytes ?? 0) });
}
export class Rates {
    separator;
    keyTable = element("div", { class: "rates" });
    folderTable = element("div", { class: "rates" });
    counts = [];
    constructor(separator) {
        this.separator = separator;
    }
    count({ key, bytes }) {
        if (this.counts[0])
            add(this.counts[0].keys, fromBase64(key), 1, bytes);
    }
    clear(text) {
        this.counts = [];
        for (const part of [this.keyTable, this.folderTable])
            part.replaceChildren(quiet(text));
    }
    draw() {
        const now = Date.now();
        const seconds = Math.max(1, (now - (this.counts.at(-1)?.start ?? now)) / 1000);
        const [keys, folders, groups] = [new Map(), new Map(), new Map()];
        for (const second of this.counts)
            for (const [key, { changes, bytes }] of second.keys)
                add(keys, key, changes, bytes);
        for (const [key, { changes, bytes }] of keys)
            add(folders, folderOf(key, this.separator) || key, changes, bytes);
        const common = commonFolder([...folders.keys()], this.separator);
        for (const [folder, { changes, bytes }] of folders) {
            const end = this.separator === "" ? -1 : folder.indexOf(this.separator, common.length);
            add(groups, end < 0 ? folder : folder.slice(0, end + this.separator.length), changes, bytes);
        }
        this.counts = [{ start: now, keys: new Map() }, ...this.counts].slice(0, WINDOW_SECONDS);
        const folderLink = (prefix) => element("a", { href: `#/live?${query(prefix, this.separator)}` }, element("bdi", {}, show(prefix)));
        update(this.keyTable, [
            ranking(keys, seconds, (key) => keyLink(key, query("", this.separator)), "Key", "Most written keys"),
        ]);
        update(this.folderTable, [ranking(groups, seconds, folderLink, "Prefix", "Changes per second")]);
        return { total: [...groups.values()].reduce((sum, { changes }) => sum + changes, 0), seconds: Math.round(seconds) };
    }
}
function ranking(counts, seconds, link, header, label) {
    const ranked = [...counts].sort((a, b) => b[1].changes - a[1].changes).slice(0, ROWS_MAX);
    if (!ranked[0])
        return quiet(`Nothing has changed in the last ${Math.round(seconds)} s.`);
    const top = ranked[0][1].changes;
    const rows = ranked.map(([key, { changes, bytes }]) => [
        link(key),
        share(changes, top, (changes / seconds).toFixed(1)),
        `${size(bytes / seconds)}/s`,
    ]);
    return table([header, "Per second", "Values"], rows, label);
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
