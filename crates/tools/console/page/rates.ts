// Watches a prefix, and ranks its keys and folders by how often they change.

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

/** The length of the sliding window over which rates are computed. */
const WINDOW_SECONDS = 10;
const ROWS_MAX = 12;

/** Streams events from `revision` on, or only new events if it is 0. It runs until it throws. */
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
  readonly keyTable = element("div", { class: "rates" });
  readonly folderTable = element("div", { class: "rates" });
  /** The changes per key for each second of the window, newest first. */
  private counts: { start: number; keys: Counts }[] = [];

  constructor(private readonly separator: Key) {}

  count({ key, bytes }: Event): void {
    if (this.counts[0]) add(this.counts[0].keys, fromBase64(key), 1, bytes);
  }

  /** Replaces the tables with a message. Called while no watch is running, because the rates are then unknown. */
  clear(text: string): void {
    this.counts = [];
    for (const part of [this.keyTable, this.folderTable]) part.replaceChildren(quiet(text));
  }

  /** Called once per second. Returns the number of changes in the window, and the window's length. */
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
    update(this.keyTable, [
      ranking(keys, seconds, (key) => keyLink(key, query("", this.separator)), "Key", "Most written keys"),
    ]);
    update(this.folderTable, [ranking(groups, seconds, folderLink, "Prefix", "Changes per second")]);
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
  const ranked = [...counts].sort((a, b) => b[1].changes - a[1].changes).slice(0, ROWS_MAX);
  if (!ranked[0]) return quiet(`Nothing has changed in the last ${Math.round(seconds)} s.`);
  const top = ranked[0][1].changes;
  const rows = ranked.map(([key, { changes, bytes }]) => [
    link(key),
    share(changes, top, (changes / seconds).toFixed(1)),
    `${size(bytes / seconds)}/s`,
  ]);
  return table([header, "Per second", "Values"], rows, label);
}

/** Returns the folder that contains a key, or an empty string if there is none. */
export function folderOf(key: Key, separator: Key): Key {
  const end = separator === "" ? -1 : key.lastIndexOf(separator);
  return end < 0 ? "" : key.slice(0, end + separator.length);
}

/** Returns the deepest common ancestor of the folders. Rates are grouped one level below it, where they differ. */
function commonFolder(folders: Key[], separator: Key): Key {
  let common = folders[0] ?? "";
  for (const folder of folders) {
    while (!folder.startsWith(common)) common = folderOf(common.slice(0, -1), separator);
  }
  return common;
}
