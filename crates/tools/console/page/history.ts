// The history of one key, read first from the cluster and then from the backup.

import { type About, COMPACTED, hasStatus, post, retrying } from "./api.js";
import { restore } from "./change.js";
import { loading } from "./clock.js";
import { type Difference, differenceOf } from "./difference.js";
import { button, element, problem, quiet } from "./element.js";
import { type Key, number, size, time, toBase64 } from "./text.js";
import { fetchTimes } from "./time.js";

/** The most recent entry in a Kubernetes object's `managedFields`. */
export interface Change {
  manager: string;
  time: string;
}

interface Put {
  kind: "put";
  revision: number;
  readable_at: number;
  version: number;
  bytes: number;
  change: Change | null;
  time: number | null;
}

interface Deletion {
  kind: "deletion";
  revision: number;
  time: number | null;
}

interface Cursor {
  revision: number;
  in_backup: boolean;
}

interface Page {
  entries: (Put | Deletion | { kind: "gap"; first: number; last: number })[];
  next: Cursor | null;
  is_compacted: boolean;
  is_sampled: boolean;
}

/** The key to display, and the context that its views need. */
export interface Subject {
  about: About;
  key: Key;
  /** The newest revision to show, or 0 for the current one. */
  revision: number;
  /** Returns the URL of the key at a revision. */
  address(revision: number): string;
  /** Returns the URL of the key's folder at a revision. */
  folderAddress(revision: number): string;
  /** Called after the key was written. */
  changed(): void;
  /** Aborts the requests when the user navigates away. */
  signal: AbortSignal;
}

/** The number of entries to load before the user must ask for more. */
const PAGE_ENTRIES = 20;

export class History {
  private readonly list = element("ol", { class: "history" });
  private readonly end = element("div", { "aria-live": "polite" });
  readonly element = element("section", { "aria-label": "History", tabindex: -1 }, this.list, this.end);
  /** The field managers listed so far, each with the element that displays its name. */
  private managers: [Change, HTMLElement][] = [];
  private newest: Put | Deletion | undefined;
  /** For each revision on the latest page, a callback that fills in its time once it is known. */
  private timeCallbacks = new Map<number, (at: number) => void>();
  private isSampled = false;
  private isThorough = false;

  constructor(private readonly subject: Subject) {}

  /** Whether the user has expanded an older revision, loaded more entries, or started a full search. */
  get isInUse(): boolean {
    return (
      this.isThorough ||
      this.list.childElementCount > PAGE_ENTRIES ||
      this.list.querySelector("li + li [open]") !== null
    );
  }

  start(): Promise<void> {
    this.list.replaceChildren();
    this.managers = [];
    this.newest = undefined;
    this.isSampled = false;
    return this.loadMore({ revision: this.subject.revision, in_backup: false });
  }

  private async loadMore(from: Cursor): Promise<void> {
    const { key, signal } = this.subject;
    const limit = this.list.childElementCount + PAGE_ENTRIES;
    const report = (error: unknown) => this.end.replaceChildren(problem(error));
    let cursor = from;
    try {
      while (true) {
        const isSearching = this.isThorough && cursor.revision > 0;
        const searching = isSearching ? quiet(`Searching at revision ${number(cursor.revision)}…`) : loading();
        this.end.replaceChildren(cursor.in_backup ? quiet("Reading the backup…") : searching);
        const body = { key: toBase64(key), from: cursor, is_thorough: this.isThorough };
        const page = await retrying(() => post<Page>("/api/history", body, signal), report, signal);
        this.add(page, cursor.in_backup);
        if (page.next === null || this.list.childElementCount >= limit) return this.finish(page);
        cursor = page.next;
      }
    } catch (error) {
      this.end.replaceChildren(
        problem(error),
        this.action("Try again", () => this.loadMore(cursor)),
      );
    }
  }

  /** Creates a button for the end of the list. A click removes the button, so the focus moves to the history. */
  private action(text: string, act: () => Promise<void>): HTMLElement {
    return button(text, () => {
      this.element.focus({ preventScroll: true });
      void act();
    });
  }

  private add({ entries, is_sampled }: Page, inBackup: boolean): void {
    this.isSampled ||= is_sampled;
    for (const entry of entries) {
      const line =
        entry.kind === "gap"
          ? quiet(`Revisions ${number(entry.first)} to ${number(entry.last)} are compacted, and not in the backup.`)
          : this.entry(entry, inBackup);
      if (this.list.childElementCount === 0 && line instanceof HTMLDetailsElement) line.open = true;
      this.list.append(element("li", {}, line));
    }
    if (this.subject.about.has_backup && !inBackup) void fetchTimes(this.timeCallbacks, this.subject.signal);
    this.timeCallbacks = new Map();
  }

  private finish({ next, is_compacted }: Page): void {
    const parts: HTMLElement[] = [];
    if (next !== null) parts.push(this.action("Older revisions", () => this.loadMore(next)));
    if (this.list.childElementCount === 0) parts.push(quiet("No revision of this key was found."));
    else if (!this.subject.about.has_backup)
      parts.push(quiet("The cluster does not record the time of a change. Use --backup to see the times."));
    if (is_compacted) parts.push(quiet(this.compactedNote("Older revisions were")));
    if (this.isSampled) {
      const search = () => {
        this.isThorough = true;
        return this.start();
      };
      const text =
        "Periods in which the key was missing were only sampled, so a short-lived version may not be listed.";
      parts.push(quiet(text), this.action("Search every revision", search));
    }
    this.end.replaceChildren(...parts);
  }

  private compactedNote(what: string): string {
    return this.subject.about.has_backup
      ? `${what} removed by a compaction. The backup begins later, or has a gap.`
      : `${what} removed by a compaction. If you have a backup, start the console with --backup.`;
  }

  /**
   * Renders the writer of a revision. A write that bypasses the API server, such as a restore, leaves the object's
   * `managedFields` as they were. A manager is therefore credited only with the oldest revision that lists it, and only
   * if no older revision lists a more recent one.
   */
  private author({ change }: Put): HTMLElement | null {
    if (!change) return null;
    const isStale = (newer: Change) =>
      newer.time < change.time || (newer.time === change.time && newer.manager === change.manager);
    for (const [newer, name] of this.managers) {
      if (isStale(newer)) name.replaceChildren(element("span", { class: "quiet" }, "writer not recorded"));
    }
    const name = element(
      "span",
      {},
      element("strong", {}, element("bdi", {}, change.manager)),
      // With a backup, the entry already shows the time of the change.
      !this.subject.about.has_backup && ` ${time(change.time)}`,
    );
    this.managers.push([change, name]);
    return name;
  }

  /** Renders one revision. Its diff is loaded when the user expands it. */
  private entry(entry: Put | Deletion, inBackup: boolean): HTMLElement {
    this.newest ??= entry;
    const content = element("div", {});
    const put = entry.kind === "put" ? entry : undefined;
    const what = !put ? "deleted" : put.version === 1 ? "created" : `version ${number(put.version)}`;
    const when = element("time", {}, entry.time !== null && time(entry.time));
    this.timeCallbacks.set(entry.revision, (at) => when.replaceChildren(time(at)));
    const ontoggle = () => {
      if (details.open && content.childElementCount === 0) void this.compare(entry, content);
    };
    const details = element(
      "details",
      { ontoggle },
      element(
        "summary",
        {},
        element("span", { class: "quiet" }, `revision ${number(entry.revision)}`),
        element("span", {}, what),
        element(
          "span",
          { class: "who" },
          put && this.author(put),
          " ",
          when,
          inBackup && element("span", { class: "mode" }, "backup"),
        ),
        element("span", { class: "quiet" }, put && size(put.bytes)),
      ),
      content,
    );
    return details;
  }

  private async compare(entry: Put | Deletion, content: HTMLElement): Promise<void> {
    const { key, signal } = this.subject;
    const put = entry.kind === "put" ? entry : undefined;
    const body = { key: toBase64(key), from: put?.version === 1 ? null : entry.revision - 1, to: put?.readable_at };
    let shown = loading();
    const replace = (next: HTMLElement) => {
      shown.replaceWith(next);
      shown = next;
    };
    const read = (masked: boolean) => post<Difference>("/api/difference", { ...body, masked }, signal);
    content.replaceChildren(shown, put ? this.actions(put) : "");
    try {
      const difference = await retrying(
        () => read(true),
        (error) => replace(problem(error)),
        signal,
      );
      replace(differenceOf(difference, () => read(false)));
      if (!put) content.append(this.deletionActions(entry.revision - 1));
    } catch (error) {
      const compacted = hasStatus(error, COMPACTED);
      replace(compacted ? quiet(this.compactedNote("The version before this one was")) : problem(error));
    }
  }

  /** `before` is the last revision at which the key existed. */
  private deletionActions(before: number): HTMLElement {
    const { about, key, folderAddress, changed } = this.subject;
    return element(
      "div",
      { class: "bar" },
      element("a", { class: "button", href: folderAddress(before) }, "Show its folder before the deletion"),
      about.may_write && button("Restore the deleted value…", () => void restore(key, before, before, changed)),
    );
  }

  private actions(put: Put): HTMLElement {
    const { about, key, revision, address, changed } = this.subject;
    const isPresent = revision === 0 && put === this.newest;
    const restoreAction = about.may_write
      ? button("Restore this version…", () => void restore(key, put.revision, put.readable_at, changed))
      : element("span", { class: "quiet" }, "To restore it from here, start the console with --write.");
    const link = element("a", { class: "button", href: address(put.readable_at) }, "Show this version");
    return element("div", { class: "bar" }, link, !isPresent && restoreAction);
  }
}
