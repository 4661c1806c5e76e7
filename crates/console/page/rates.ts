// Follows the changes below a prefix, and counts which keys and folders change most.

import { lines } from "./api.js";
import { update } from "./clock.js";
import { element, keyLink, quiet, share, table } from "./element.js";
import { fromBase64, type Key, query, show, size, toBase64 } from "./text.js";

export interface Event {
  key: string;
  is_deletion: boolean;
  is_creation: boolean;
  revision: number;
  bytes: number;
}

export interface WatchBatch {
  events: Event[];
  revision: number;
  end: string | null;
}

/** Time over which rates are counted. */
const WINDOW_SECONDS = 10;
const RATES = 12;

/** The changes from a revision on; 0 is the next one. It ends only with an error. */
export async function watch(
  prefix: Key,
  revision: number,
  receive: (batch: WatchBatch) => void,
  signal: AbortSignal,
): Promise<never> {
  for await (const batch of lines<WatchBatch>("/api/events", { prefix: toBase64(prefix), revision }, signal)) {
    receive(batch);
    if (batch.end !== null) throw new Error(batch.end);
  }
  throw new Error("The watch has ended.");
}

type Counts = Map<Key, { changes: number; bytes: number }>;

function add(counts: Counts, key: Key, changes: number, bytes: number): void {
  const sum = counts.get(key);
  counts.set(key, { changes: changes + (sum?.changes ?? 0), bytes: bytes + (sum?.bytes ?? 0) });
}

export class Rates {
  readonly ofKeys = element("div", { class: "rates" });
  readonly ofFolders = element("div", { class: "rates" });
  /** The changes of each key, for each second of the window. The present one is the first. */
  private counts: { start: number; keys: Counts }[] = [];

  constructor(private readonly separator: Key) {}

  count({ key, bytes }: Event): void {
    if (this.counts[0]) add(this.counts[0].keys, fromBase64(key), 1, bytes);
  }

  /** Called while nothing is watched: then the page does not know what changes. */
  clear(text: string): void {
    this.counts = [];
    for (const part of [this.ofKeys, this.ofFolders]) part.replaceChildren(quiet(text));
  }

  /** Called once in a second. Returns the changes in the window, and its length. */
  draw(): { total: number; seconds: number } {
    const now = Date.now();
    const seconds = Math.max(1, (now - (this.counts.at(-1)?.start ?? now)) / 1000);
    const [keys, folders, groups]: [Counts, Counts, Counts] = [new Map(), new Map(), new Map()];
    for (const second of this.counts)
      for (const [key, { changes, bytes }] of second.keys) add(keys, key, changes, bytes);
    for (const [key, { changes, bytes }] of keys) add(folders, folderOf(key, this.separator) || key, changes, bytes);
    const common = commonFolder([...folders.keys()], this.separator);
    for (const [folder, { changes, bytes }] of folders) {
      const end = this.separator === "" ? -1 : folder.indexOf(this.separator, common.length);
      add(groups, end < 0 ? folder : folder.slice(0, end + this.separator.length), changes, bytes);
    }
    this.counts = [{ start: now, keys: new Map() }, ...this.counts].slice(0, WINDOW_SECONDS);
    const folderLink = (prefix: Key) =>
      element("a", { href: `#/live?${query(prefix, this.separator)}` }, element("bdi", {}, show(prefix)));
    update(this.ofKeys, [
      ranking(keys, seconds, (key) => keyLink(key, query("", this.separator)), "Key", "Most written keys"),
    ]);
    update(this.ofFolders, [ranking(groups, seconds, folderLink, "Prefix", "Changes per second")]);
    return { total: [...groups.values()].reduce((sum, { changes }) => sum + changes, 0), seconds: Math.round(seconds) };
  }
}

function ranking(
  counts: Counts,
  seconds: number,
  link: (key: Key) => HTMLElement,
  header: string,
  label: string,
): HTMLElement {
  const ranked = [...counts].sort((a, b) => b[1].changes - a[1].changes).slice(0, RATES);
  if (!ranked[0]) return quiet(`Nothing has changed in the last ${Math.round(seconds)} s.`);
  const top = ranked[0][1].changes;
  const rows = ranked.map(([key, { changes, bytes }]) => [
    link(key),
    share(changes, top, (changes / seconds).toFixed(1)),
    `${size(bytes / seconds)}/s`,
  ]);
  return table([header, "Per second", "Values"], rows, label);
}

/** The folder that a key is in; empty if there is none. */
export function folderOf(key: Key, separator: Key): Key {
  const end = separator === "" ? -1 : key.lastIndexOf(separator);
  return end < 0 ? "" : key.slice(0, end + separator.length);
}

/** The longest folder that all these folders are in. So the rates are of prefixes that differ. */
function commonFolder(folders: Key[], separator: Key): Key {
  let common = folders[0] ?? "";
  for (const folder of folders) {
    while (!folder.startsWith(common)) common = folderOf(common.slice(0, -1), separator);
  }
  return common;
}
