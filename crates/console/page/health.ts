// The health of the cluster, above every view: its state, what is wrong, and the next step. The crate `etched-status` has the rules.
//
// The members are read every few seconds. The views of the cluster and of its load use the same samples.

import { post } from "./api.js";
import { Age, pause, update } from "./clock.js";
import { element } from "./element.js";

export interface Client {
  requests: number;
  received_bytes: number;
  sent_bytes: number;
  slow_watchers: number;
  lag_revisions: number;
  pending_events: number;
}

export interface Metrics {
  is_etched: boolean;
  syncs: [string, number][];
  calls: Record<string, number>;
  slow_watchers: number;
  clients: Record<string, Client>;
}

export interface Member {
  id: string;
  name: string;
  urls: string[];
  is_read: boolean;
  responds: boolean;
  error: string | null;
  metrics: Metrics | null;
}

/** A member in the report. */
export interface Row {
  id: string;
  role: string | null;
  state: string;
  lag: number | null;
  server: string | null;
  version: string | null;
  usedBytes: number | null;
  quotaBytes: number | null;
  freeBytes: number | null;
  syncSeconds: number | null;
  uptimeSeconds: number | null;
}

interface Finding {
  id: string;
  memberId: string | null;
  severity: "critical" | "warning" | "note";
  summary: string;
  evidence: string;
  advice: string;
  command: string;
}

/** The same as the output of `etchedutl status -w json`. */
interface Report {
  health: keyof typeof BADGES;
  summary: string;
  clusterId: string | null;
  isSettled: boolean;
  members: Row[];
  findings: Finding[];
  notes: Finding[];
  unseen: { text: string; isEssential: boolean }[];
}

export interface Sample {
  at: number;
  members: Member[];
  revision: number | null;
  report: Report;
}

/** A sample itself takes a second or more. */
const PAUSE_MILLIS = 1000;
/** The pause once there are two samples, which rates need. It keeps the load of an idle page low. */
const IDLE_PAUSE_MILLIS = 3500;
/** Samples that are kept. */
const SAMPLES = 6;
/** The text and the class. */
const BADGES = {
  healthy: ["healthy", "good"],
  degraded: ["not healthy", "bad"],
  unavailable: ["no writes", "bad"],
  unknown: ["health unknown", ""],
} as const;

export const responds = (member: Member): boolean => member.responds;

/** The further findings that the user has opened. They stay open when the banner is drawn again. */
const opened = new Set<string>();

/** The worst finding is shown in full. The others show their cause, and the rest after a click. */
function paragraph(finding: Finding, index: number): HTMLElement {
  const { id, memberId, severity, summary, evidence, advice, command } = finding;
  const style = severity === "critical" ? "finding fault" : "finding";
  const cause = element("strong", {}, summary);
  const rest = [element("p", {}, evidence), element("p", {}, advice), element("code", {}, command)];
  if (index === 0 && severity !== "note") return element("div", { class: style }, cause, ...rest);
  const key = `${id} ${memberId}`;
  const ontoggle = () => (details.open ? opened.add(key) : opened.delete(key));
  const details: HTMLDetailsElement = element(
    "details",
    { class: style, open: opened.has(key), ontoggle },
    element("summary", {}, cause),
    ...rest,
  );
  return details;
}

function unknown(reason: string): HTMLElement {
  return element("p", { class: "note" }, element("strong", {}, "The health is not known."), ` ${reason}`);
}

function lines({ members, report }: Sample): HTMLElement[] {
  const nodes = [...report.findings, ...report.notes].map(paragraph);
  if (report.health !== "healthy") nodes.unshift(element("p", { class: "verdict" }, report.summary));
  const unseen = report.unseen.filter(({ isEssential }) => isEssential).map(({ text }) => text);
  if (report.health === "unknown") nodes.push(unknown(`Not seen: ${unseen.join(" ")}`));
  const read = report.members[members.findIndex(({ is_read }) => is_read)];
  if (read && !["serving", "running", "unknown"].includes(read.state))
    nodes.push(element("p", { class: "note" }, `This page reads from member ${read.id}, so its keys may be stale.`));
  return nodes;
}

class Health {
  /** The newest one is the last. */
  readonly samples: Sample[] = [];
  /** Why the last sample could not be read. */
  private error: unknown;
  private readonly listeners = new Set<() => void>();

  /** Calls `draw` now and after each sample, until the signal comes. Returns the line that says the age of the sample. */
  listen(draw: (sample: Sample) => unknown, signal: AbortSignal): HTMLElement {
    const age = new Age();
    const listener = () => {
      const sample = this.samples.at(-1);
      if (sample && draw(sample) !== false) age.read(sample.at);
      if (this.error) age.failed(this.error);
    };
    this.listeners.add(listener);
    signal.addEventListener("abort", () => this.listeners.delete(listener));
    listener();
    return age.element;
  }

  /** Runs to the end of the page. */
  async run(list: HTMLElement, state: HTMLElement): Promise<void> {
    const never = new AbortController().signal;
    while (true) {
      update(list, await this.read());
      const latest = this.error ? undefined : this.samples.at(-1);
      const [text, style] = BADGES[latest?.report.health ?? "unknown"];
      state.textContent = text;
      state.className = `mode ${style}`;
      for (const listener of this.listeners) listener();
      await pause(latest?.report.isSettled && this.samples.length > 1 ? IDLE_PAUSE_MILLIS : PAUSE_MILLIS, never);
    }
  }

  private async read(): Promise<HTMLElement[]> {
    try {
      const sample = { ...(await post<Omit<Sample, "at">>("/api/members", {})), at: Date.now() };
      this.error = undefined;
      if (this.samples.push(sample) > SAMPLES) this.samples.shift();
      return lines(sample);
    } catch (error) {
      this.error = error;
      return [unknown(error instanceof Error ? error.message : String(error))];
    }
  }
}

export const health = new Health();
