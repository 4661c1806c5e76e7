// The Load tab: the busiest clients, RPCs and keys, and lagging watchers.
//
// The members' counters are cumulative, so rates come from the difference between two samples. Only etched has
// per-client counters.

import { pause, update } from "./clock.js";
import { element, quiet, share, table } from "./element.js";
import { health, type Member, type Metrics, type Sample } from "./health.js";
import { Rates, type WatchBatch, watch } from "./rates.js";
import { counted, type Key, number, size } from "./text.js";

const ROWS_MAX = 20;
const RETRY_MILLIS = 3000;

/** Returns each counter's rate per second, summed over all members, or undefined until there are two samples. */
function rates(counters: (metrics: Metrics) => [string, number][]): Map<string, number> | undefined {
  if (health.samples.length < 2) return undefined;
  const sums = new Map<string, number>();
  const now = health.samples.at(-1);
  for (const { id, metrics } of now?.members ?? []) {
    const metricsOf = (sample: Sample) => sample.members.find((member) => member.id === id)?.metrics;
    const first = health.samples.find(metricsOf);
    const old = first && metricsOf(first);
    if (!now || !metrics || !old || first === now) continue;
    const before = new Map(counters(old));
    for (const [name, count] of counters(metrics)) {
      const earlier = before.get(name) ?? 0;
      // Counters are reset when a member restarts.
      const added = count >= earlier ? count - earlier : count;
      sums.set(name, (sums.get(name) ?? 0) + (added * 1000) / (now.at - first.at));
    }
  }
  return sums;
}

const names = (members: Member[]) => members.map(({ name, id }) => name || id).join(", ");
const topRates = (all: Map<string, number>) =>
  [...all]
    .filter(([, rate]) => rate > 0)
    .sort((a, b) => b[1] - a[1])
    .slice(0, ROWS_MAX);

/** Returns notes about the members that provide no per-client data. */
function missingDataNotes(members: Member[], what: string): HTMLElement[] {
  const onEtcd = members.filter(({ metrics }) => metrics?.is_etched === false);
  const missing = members.filter(({ metrics }) => !metrics);
  return [
    ...(onEtcd.length > 0 ? [quiet(`etcd does not report ${what} (${names(onEtcd)}).`)] : []),
    ...(missing.length > 0 ? [quiet(`There are no metrics from ${names(missing)}.`)] : []),
  ];
}

function clients({ members }: Sample): HTMLElement[] {
  const notes = missingDataNotes(members, "which client sends the requests. The calls and keys below may identify it");
  if (!members.some(({ metrics }) => metrics?.is_etched)) return notes;
  const [requests, received, sent] = (["requests", "received_bytes", "sent_bytes"] as const).map((name) =>
    rates((metrics) => Object.entries(metrics.clients).map(([address, client]) => [address, client[name]])),
  );
  if (!requests || !received || !sent) return [quiet("Measuring…")];
  // A client that only watches sends no requests.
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

function calls(): HTMLElement[] {
  const all = rates((metrics) => Object.entries(metrics.calls));
  if (!all) return [quiet("Measuring…")];
  const top = Math.max(1, ...all.values());
  const rows = topRates(all).map(([name, rate]) => [name, share(rate, top, rate.toFixed(1))]);
  return [rows.length > 0 ? table(["Call", "Per second"], rows, "Calls") : quiet("The metrics show no calls.")];
}

function watchers({ members }: Sample): HTMLElement[] {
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

/** Watches all keys until the signal aborts. */
async function countKeys(keys: Rates, signal: AbortSignal): Promise<void> {
  keys.clear("Connecting…");
  while (!signal.aborted) {
    let timer = 0;
    const receive = ({ events, end }: WatchBatch) => {
      if (timer === 0 && end === null) {
        timer = window.setInterval(() => keys.draw(), 1000);
        keys.draw();
      }
      for (const event of events) keys.count(event);
    };
    const error = await watch("", 0, receive, signal).catch((end) => end);
    clearInterval(timer);
    keys.clear(`Cannot watch all keys. ${error.message} Use the Live tab to watch one prefix.`);
    await pause(RETRY_MILLIS, signal);
  }
}

export function loadView(separator: Key, signal: AbortSignal): HTMLElement {
  const part = (title: string, ...children: HTMLElement[]) =>
    element("section", {}, element("h2", {}, title), ...children);
  const sampled = (title: string, draw: (sample: Sample) => HTMLElement[]) => {
    const body = element("div", {}, quiet("Measuring…"));
    return part(
      title,
      health.listen((sample) => update(body, draw(sample)), signal),
      body,
    );
  };
  const keys = new Rates(separator);
  void countKeys(keys, signal);
  return element(
    "div",
    { class: "sections" },
    element("h1", { class: "unseen" }, "Load"),
    sampled("Clients", clients),
    element("div", { class: "columns" }, part("Most written keys", keys.keyTable), sampled("Calls", calls)),
    sampled("Lagging watchers", watchers),
  );
}
