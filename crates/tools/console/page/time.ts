// Parses times that the user enters, and looks up the times of revisions, which only a backup records.

import { post } from "./api.js";
import { pause } from "./clock.js";
import { time } from "./text.js";

const USAGE = 'Enter a revision, or a time such as 10:42, "yesterday 14:00", "2026-12-24 10:42 UTC" or "5m ago".';
const AGO = /^(\d+) ?(s|m|min|h|d) ago$/;
const UNITS: Record<string, number> = { s: 1, m: 60, min: 60, h: 3600, d: 86400 };
const CLOCK = /^(?:(\d{4}-\d\d-\d\d|yesterday|today)[ t])?(\d\d?):(\d\d)(:\d\d(?:\.\d+)?)? ?(z|utc|[+-]\d\d:\d\d)?$/;
const DAY_MILLIS = 86_400_000;
/** A change takes a few seconds to reach the backup, so the lookup is retried. */
const TIMES_ATTEMPTS = 4;
const TIMES_PAUSE_MILLIS = 3000;

/** Parses a time. Without a date, it means the most recent occurrence. The default time zone is the browser's. */
function parseTime(typed: string): number {
  const text = typed.trim().toLowerCase();
  const [, count, unit] = AGO.exec(text) ?? [];
  if (unit) return Date.now() - Number(count) * (UNITS[unit] ?? 0) * 1000;
  const [, day, hour, minute, seconds = ":00", offset = ""] = CLOCK.exec(text) ?? [];
  const zone = offset === "z" || offset === "utc" ? "Z" : offset;
  const on = (date: string) => Date.parse(`${date}T${hour?.padStart(2, "0")}:${minute}${seconds}${zone}`);
  const daysAgo = (days: number) => on(new Date(Date.now() - days * DAY_MILLIS).toLocaleDateString("sv"));
  const last = () => [-1, 0, 1, 2].map(daysAgo).find((at) => at <= Date.now()) ?? Number.NaN;
  const at = day === "today" ? daysAgo(0) : day === "yesterday" ? daysAgo(1) : day ? on(day) : last();
  if (!hour || Number.isNaN(at)) throw new Error(USAGE);
  return at;
}

/**
 * Resolves a typed revision or time to a revision, where 0 means the current one. For a time, `note` explains the
 * result to the user.
 */
export async function revisionOf(typed: string): Promise<{ revision: number; note: string }> {
  if (/^([\d,]*|now)$/.test(typed.trim())) return { revision: Number(typed.replace(/\D/g, "")), note: "" };
  const at = parseTime(typed);
  if (at > Date.now()) throw new Error(`${time(at)} is in the future.`);
  type Moment = { revision: number | null; edge: number | null; unsure: [number, number] | null };
  const { revision, edge, unsure } = await post<Moment>("/api/moment", { time: at });
  if (revision === null) throw new Error(`That time is before the start of the backup, ${time(edge ?? at)}.`);
  if (edge !== null) return { revision, note: `The backup ends at ${time(edge)}, before the time that you entered.` };
  const caveat = unsure
    ? ` This may be inaccurate: the backup has no exact times from ${unsure.map(time).join(" to ")}.`
    : "";
  return { revision, note: `This revision was current at ${time(at)}.${caveat}` };
}

/** Calls each callback with the time of its revision, if the backup has recorded it. */
export async function fetchTimes(pending: Map<number, (at: number) => void>, signal: AbortSignal): Promise<void> {
  for (let attempt = 0; attempt < TIMES_ATTEMPTS && pending.size > 0 && !signal.aborted; attempt += 1) {
    if (attempt > 0) await pause(TIMES_PAUSE_MILLIS, signal);
    // Ignore errors, because the page is usable without these times.
    const times = await post<Record<string, number>>("/api/times", { revisions: [...pending.keys()] }, signal).catch(
      () => ({}),
    );
    for (const [revision, at] of Object.entries(times)) {
      pending.get(Number(revision))?.(at);
      pending.delete(Number(revision));
    }
  }
}
