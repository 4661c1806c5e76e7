// Watches a prefix, and ranks its keys and folders by how often they change.

import { ApiError, COMPACTED, lines, UNAVAILABLE } from "./api.js";
import { update } from "./clock.js";
import { element, keyLink, quiet, share, table } from "./element.js";
import { PERIOD_MAX_MILLIS } from "./health.js";
import { fromBase64, type Key, query, show, size, toBase64 } from "./text.js";

export interface Event {
  key: string;
  is_deletion: boolean;
  is_creation: boolean;
  /** Whether the change was made before the watch was created, so that its time is unknown. */
  is_replayed: boolean;
  revision: number;
  bytes: number;
}

export interface WatchBatch {
  events: Event[];
  revision: number;
  end: { status: number; error: string } | null;
}

/** A shorter period has too few events for a rate. */
const PERIOD_MIN_MILLIS = 1000;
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
    if (batch.end === null) continue;
    // A new watch can continue after a compaction, as it can after an outage.
    throw new ApiError(batch.end.status === COMPACTED ? UNAVAILABLE : batch.end.status, batch.end.error);
  }
  throw new ApiError(UNAVAILABLE, "The watch has ended.");
}

/** States the period that a table of rates covers. */
export const periodNote = (millis: number): HTMLElement =>
  quiet(`Average over the last ${Math.round(millis / 1000)} s.`);

type Counts = Map<Key, { changes: number; bytes: number }>;

function add(counts: Counts, key: Key, changes: number, bytes: number): void {
  const sum = counts.get(key);
  counts.set(key, { changes: changes + (sum?.changes ?? 0), bytes: bytes + (sum?.bytes ?? 0) });
}

export class Rates {
  readonly keyTable = element("div", { class: "rates" });
  readonly folderTable = element("div", { class: "rates" });
  /** When the cluster created the watch. The rates are unknown while no watch is running. */
  private startedAt: number | undefined;
  /** The events of the longest period with the times of their arrival, oldest first. */
  private received: { at: number; events: Event[] }[] = [];

  constructor(private readonly separator: Key) {
    this.stop("Connecting…");
  }

  count({ events, end }: WatchBatch): void {
    if (end !== null) return;
    const at = Date.now();
    if (this.startedAt === undefined) this.say("Measuring…");
    this.startedAt ??= at;
    this.received.push({ at, events: events.filter((event) => !event.is_replayed) });
    while ((this.received[0]?.at ?? at) < at - PERIOD_MAX_MILLIS) this.received.shift();
  }

  /** Called when the watch has ended. Replaces the tables with a message. */
  stop(text: string): void {
    [this.startedAt, this.received] = [undefined, []];
    this.say(text);
  }

  private say(text: string): void {
    for (const part of [this.keyTable, this.folderTable]) update(part, [quiet(text)]);
  }

  /** Shows the rates of the last `period` milliseconds, or of the time since the watch was created if that is less. */
  draw(period: number): void {
    if (this.startedAt === undefined) return;
    const now = Date.now();
    const millis = Math.min(period, now - this.startedAt);
    if (millis < PERIOD_MIN_MILLIS) {
      this.say("Measuring…");
      return;
    }
    const [keys, folders, groups]: [Counts, Counts, Counts] = [new Map(), new Map(), new Map()];
    for (const { events } of this.received.filter(({ at }) => at >= now - millis))
      for (const { key, bytes } of events) add(keys, fromBase64(key), 1, bytes);
    for (const [key, { changes, bytes }] of keys) add(folders, folderOf(key, this.separator) || key, changes, bytes);
    const common = commonFolder([...folders.keys()], this.separator);
    for (const [folder, { changes, bytes }] of folders) {
      const end = this.separator === "" ? -1 : folder.indexOf(this.separator, common.length);
      add(groups, end < 0 ? folder : folder.slice(0, end + this.separator.length), changes, bytes);
    }
    const folderLink = (prefix: Key) =>
      element("a", { href: `#/live?${query(prefix, this.separator)}` }, element("bdi", {}, show(prefix)));
    const link = (key: Key) => keyLink(key, query("", this.separator));
    update(this.keyTable, ranking(keys, millis, link, "Key", "Most written keys"));
    update(this.folderTable, ranking(groups, millis, folderLink, "Prefix", "Changes per second"));
  }
}

function ranking(
  counts: Counts,
  millis: number,
  link: (key: Key) => HTMLElement,
  header: string,
  label: string,
): HTMLElement[] {
  const seconds = millis / 1000;
  const ranked = [...counts].sort((a, b) => b[1].changes - a[1].changes).slice(0, ROWS_MAX);
  if (!ranked[0]) return [quiet(`Nothing has changed in the last ${Math.round(seconds)} s.`)];
  const top = ranked[0][1].changes;
  const rows = ranked.map(([key, { changes, bytes }]) => [
    link(key),
    share(changes, top, (changes / seconds).toFixed(1)),
    `${size(bytes / seconds)}/s`,
  ]);
  return [table([header, "Per second", "Values"], rows, label), periodNote(millis)];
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
