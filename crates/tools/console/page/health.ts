// The health banner above every tab: the cluster's state, its problems, and suggested next steps. The rules are in the
// `etched-status` crate.
//
// The members are sampled every few seconds. The Cluster and Load tabs use the same samples.

import { post } from "./api.js";
import { Age, pause, update } from "./clock.js";
import { element, messageOf } from "./element.js";

export interface Metrics {
  syncs: [string, number][];
  calls: Record<string, number>;
  slow_watchers: number;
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

/** A member's row in the status report. */
export interface Row {
  id: string;
  role: string | null;
  state: string;
  lag: number | null;
  server: string | null;
  version: string | null;
  release: string | null;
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

/** The report that `etchedutl status -w json` prints. */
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

/** The delay between samples. Taking a sample adds at least another second. */
const PAUSE_MILLIS = 1000;
/**
 * The delay once the cluster is settled and there are two samples to compute rates from. It keeps the load from an idle
 * page low.
 */
const IDLE_PAUSE_MILLIS = 3500;
/**
 * The longest period that a rate is computed over. Samples are further apart after the page was hidden, and their
 * average would not describe the present.
 */
export const PERIOD_MAX_MILLIS = 15_000;
/** The label and CSS class for each health state. */
const BADGES = {
  healthy: ["healthy", "good"],
  degraded: ["not healthy", "bad"],
  unavailable: ["no writes", "bad"],
  unknown: ["health unknown", ""],
} as const;

export const responds = (member: Member): boolean => member.responds;

/** The findings that the user has expanded. They stay expanded when the banner is redrawn. */
const opened = new Set<string>();

/** Renders a finding. The most severe one is shown in full, and the others are collapsed to their summary. */
function renderFinding(finding: Finding, index: number): HTMLElement {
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
  return element("p", { class: "note" }, element("strong", {}, "The cluster's health is unknown."), ` ${reason}`);
}

function lines({ members, report }: Sample): HTMLElement[] {
  const nodes = [...report.findings, ...report.notes].map(renderFinding);
  if (report.health !== "healthy") nodes.unshift(element("p", { class: "verdict" }, report.summary));
  const unseen = report.unseen.filter(({ isEssential }) => isEssential).map(({ text }) => text);
  if (report.health === "unknown") nodes.push(unknown(`Not seen: ${unseen.join(" ")}`));
  const read = report.members[members.findIndex(({ is_read }) => is_read)];
  if (read && !["serving", "running", "unknown"].includes(read.state))
    nodes.push(element("p", { class: "note" }, `This page reads from member ${read.id}, so its keys may be stale.`));
  return nodes;
}

class Health {
  private latest: Sample | undefined;
  /** The sample before the latest one, if they are close enough to compute rates from. */
  private previous: Sample | undefined;
  /** The error from the last attempt to take a sample, if it failed. */
  private error: unknown;
  private readonly listeners = new Set<() => void>();

  /** Calls `draw` now and after each sample, until the signal aborts. Returns a label that shows the sample's age. */
  listen(draw: (latest: Sample, previous?: Sample) => unknown, signal: AbortSignal): HTMLElement {
    const age = new Age();
    const listener = () => {
      if (this.latest && draw(this.latest, this.previous) !== false) age.read(this.latest.at);
      if (this.error) age.failed(this.error);
    };
    this.listeners.add(listener);
    signal.addEventListener("abort", () => this.listeners.delete(listener));
    listener();
    return age.element;
  }

  /** Takes samples and updates the banner until the page is closed. */
  async run(list: HTMLElement, state: HTMLElement): Promise<void> {
    const never = new AbortController().signal;
    while (true) {
      update(list, await this.read());
      const latest = this.error ? undefined : this.latest;
      const [text, style] = BADGES[latest?.report.health ?? "unknown"];
      state.textContent = text;
      state.className = `mode ${style}`;
      for (const listener of this.listeners) listener();
      await pause(latest?.report.isSettled && this.previous ? IDLE_PAUSE_MILLIS : PAUSE_MILLIS, never);
    }
  }

  private async read(): Promise<HTMLElement[]> {
    try {
      const sample = { ...(await post<Omit<Sample, "at">>("/api/members", {})), at: Date.now() };
      this.error = undefined;
      this.previous = this.latest && sample.at - this.latest.at <= PERIOD_MAX_MILLIS ? this.latest : undefined;
      this.latest = sample;
      return lines(sample);
    } catch (error) {
      this.error = error;
      return [unknown(messageOf(error))];
    }
  }
}

export const health = new Health();
