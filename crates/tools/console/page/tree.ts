// The key tree. Only the visible rows are in the DOM, and only expanded folders are held in memory.
//
// The visible rows are polled, because a watch would send every value in the cluster to the console.

import { post, retrying } from "./api.js";
import { Age, pause } from "./clock.js";
import { element, messageOf } from "./element.js";
import { fromBase64, type Key, number, show, toBase64 } from "./text.js";

const ROW_PIXELS = 28;
const OVERSCAN_ROWS = 12;
/** A folder's next page is prefetched when its placeholder is within this many rows of the rendered ones. */
const PREFETCH_ROWS = 200;
/** The number of folders whose keys are counted in one request. */
const COUNT_BATCH_SIZE = 20;
/** If the top level has at most this many rows and only one is a folder, that folder is expanded automatically. */
const AUTO_EXPAND_ROWS_MAX = 5;
const FIRST_PAUSE_MILLIS = 1000;

/** The direct children of a prefix. */
interface Level {
  prefix: Key;
  depth: number;
  /** The number of rows loaded so far. */
  size: number;
  /** The key at which the next page begins. It is null before the first page and after the last. */
  next: string | null;
}

interface Row {
  /** "more" is a placeholder for a page that is not loaded yet, and "failed" for one that failed to load. */
  kind: "folder" | "key" | "more" | "failed" | "empty";
  key: Key;
  label: string;
  level: Level;
  /** The row's position within its level, starting at 1. */
  position: number;
  isOpen: boolean;
  count?: number;
  loading?: Promise<void>;
  error?: unknown;
}

interface Page {
  /** A chain of folders without siblings, which are expanded automatically. `children` belongs to the last one. */
  opened: string[];
  children: { key: string; is_folder: boolean }[];
  next: string | null;
}

export interface Source {
  prefix: Key;
  separator: Key;
  revision: number;
  /** Aborts the requests when another tree is shown. */
  signal: AbortSignal;
}

function pending(level: Level): Row {
  return { kind: "more", key: "", label: "Loading…", level, position: level.size + 1, isOpen: false };
}

const isLoaded = (row: Row): boolean => row.kind === "key" || row.kind === "folder";

export class Tree {
  readonly element: HTMLElement;
  readonly age = new Age();
  private rows: Row[] = [];
  /** The revision of the store and the visible rows at the last refresh. */
  private refreshed = "";
  private readonly container: HTMLElement;
  /** The rendered rows, each with its element and the state that it was rendered from. */
  private lines = new Map<Row, { line: HTMLElement; state: string }>();
  private current = -1;
  private isCounting = false;
  private canCount = true;
  private wasEmpty = false;
  private selected: Key | undefined;
  private typed = "";
  private typedAt = 0;

  constructor(
    private readonly source: Source,
    private readonly select: (key: Key) => void,
    /** Called when the tree turns out to have no keys, and when it has some again. */
    private readonly emptied: (isEmpty: boolean) => void,
  ) {
    this.container = element("div", { class: "rows", role: "presentation" });
    this.element = element(
      "div",
      {
        class: "tree",
        role: "tree",
        tabindex: 0,
        "aria-label": "Keys",
        onscroll: () => this.draw(),
        onkeydown: (event: KeyboardEvent) => this.onKeyDown(event),
        onclick: (event: MouseEvent) => this.activate(this.rowIndex(event)),
      },
      this.container,
    );
    new ResizeObserver(() => this.draw()).observe(this.element);
  }

  /** Loads the top level, and throws if it cannot be read. */
  async start(): Promise<void> {
    const { prefix, revision, signal } = this.source;
    const top = pending({ prefix, depth: 0, size: 0, next: null });
    this.rows.push(top);
    this.draw();
    await this.load(top);
    if (top.kind === "failed") throw top.error;
    this.draw();
    // Ignore a few top-level keys, because Kubernetes stores compact_rev_key beside its only folder.
    const [folder, other] = this.rows.filter((row) => row.kind === "folder");
    if (prefix === "" && this.rows.length <= AUTO_EXPAND_ROWS_MAX && folder && !other && !folder.isOpen)
      await this.open(folder);
    if (revision > 0) return;
    this.age.read();
    void pause(FIRST_PAUSE_MILLIS, signal).then(() => this.age.follow(() => this.refresh(), signal));
  }

  private visible(): Row[] {
    const { scrollTop, clientHeight } = this.element;
    return this.rows.slice(Math.floor(scrollTop / ROW_PIXELS), Math.ceil((scrollTop + clientHeight) / ROW_PIXELS));
  }

  /** Reloads the visible rows if anything has changed. Returns false while the tree is hidden. */
  private async refresh(): Promise<boolean> {
    const { prefix, signal } = this.source;
    if (!this.element.checkVisibility()) return false;
    const { revision } = await post<{ revision: number }>("/api/revisions", { key: toBase64(prefix) }, signal);
    const visible = this.visible().filter((row) => isLoaded(row) || row.kind === "empty");
    const state = JSON.stringify([revision, visible.map((row) => row.key)]);
    if (state === this.refreshed) return true;
    for (const level of new Set(visible.map((row) => row.level))) await this.refreshLevel(level, visible);
    const folders = this.visible().filter((row) => row.kind === "folder");
    for (let at = 0; at < folders.length; at += COUNT_BATCH_SIZE)
      await this.readCounts(folders.slice(at, at + COUNT_BATCH_SIZE));
    this.refreshed = state;
    this.draw();
    return true;
  }

  /** Reloads a level, starting at the row before its first visible row. */
  private async refreshLevel(level: Level, visible: Row[]): Promise<void> {
    const { separator, signal } = this.source;
    const loaded = this.rows.filter((row) => row.level === level && isLoaded(row));
    const first = visible.find((row) => row.level === level);
    const from = loaded[loaded.indexOf(first as Row) - 1]?.key ?? (level.prefix || "\0");
    const body = {
      prefix: toBase64(level.prefix),
      separator: toBase64(separator),
      from: toBase64(from),
      is_short: true,
    };
    this.merge(level, from, await post<Page>("/api/keys", body, signal));
  }

  /** Replaces the rows of a level that fall within a page. Rows that still exist keep their expanded descendants. */
  private merge(level: Level, from: Key, page: Page): void {
    // Ignore keys after the loaded range, because they arrive with the level's next page.
    const ends = [page.next, level.next].filter((end) => end !== null).map(fromBase64);
    const isCovered = (key: Key) => key >= from && ends.every((end) => key < end);
    const start = this.rows.findIndex((row) => row.level === level);
    if (start < 0) return;
    /** Each row of the level, followed by its descendants. */
    const groups: [Row, ...Row[]][] = [];
    let end = start;
    for (let row = this.rows[end]; row && row.level.depth >= level.depth; row = this.rows[++end]) {
      if (row.level === level) groups.push([row]);
      else groups.at(-1)?.push(row);
    }
    const isOld = ([row]: [Row, ...Row[]]) => isLoaded(row) && isCovered(row.key);
    const old = new Map(groups.filter(isOld).map((group) => [group[0].key, group]));
    const children = page.children.map(({ key, is_folder }) => ({ key: fromBase64(key), is_folder }));
    const fresh = children
      .filter(({ key }) => isCovered(key))
      .map(
        ({ key, is_folder }): [Row, ...Row[]] => old.get(key) ?? [this.child(level, is_folder ? "folder" : "key", key)],
      );
    const isBefore = ([row]: [Row, ...Row[]]) => isLoaded(row) && row.key < from;
    const after = groups.filter((group) => !isOld(group) && !isBefore(group) && group[0].kind !== "empty");
    const merged = [...groups.filter(isBefore), ...fresh, ...after];
    if (merged.length === 0) merged.push([{ ...pending(level), kind: "empty", label: "No keys" }]);
    for (const [index, [row]] of merged.entries()) row.position = index + 1;
    level.size = merged.filter(([row]) => isLoaded(row)).length;
    const current = this.rows[this.current];
    this.rows = [this.rows.slice(0, start), merged.flat(), this.rows.slice(end)].flat();
    const index = current ? this.rows.indexOf(current) : -1;
    this.current = index >= 0 ? index : Math.min(this.current, this.rows.length - 1);
    this.draw();
  }

  get isEmpty(): boolean {
    return this.rows[0]?.kind === "empty";
  }

  /** Whether a key's name is exactly the tree's prefix. */
  get beginsWithKey(): boolean {
    return this.rows[0]?.kind === "key" && this.rows[0].key === this.source.prefix;
  }

  /** Highlights the key that is displayed beside the tree, and expands the folders that contain it. */
  async mark(key: Key | undefined): Promise<void> {
    this.selected = key;
    if (key !== undefined) await this.reveal(key);
    this.draw();
  }

  private async reveal(key: Key): Promise<void> {
    const isOnPath = (row: Row) =>
      row.kind === "key" ? row.key === key : row.kind === "folder" && key.startsWith(row.key);
    while (true) {
      const index = this.rows.findLastIndex(isOnPath);
      const row = this.rows[index];
      if (row?.kind === "key" && index !== this.current) this.move(index);
      // Stop if the key was found, is on a later page of its folder, or is not in the tree.
      if (row?.kind !== "folder" || row.isOpen) return;
      await this.open(row);
    }
  }

  /** Loads the next page of a level, and replaces its placeholder row. */
  private load(row: Row): Promise<void> {
    const report = (error: unknown) => {
      Object.assign(row, { label: messageOf(error), error });
      this.draw();
    };
    row.loading ??= retrying(() => this.read(row.level), report, this.source.signal)
      .catch((error) => [
        Object.assign(row, { kind: "failed", label: `${messageOf(error)} (click to try again)`, error }),
      ])
      .then((rows) => {
        const index = this.rows.indexOf(row);
        // The folder may have been collapsed in the meantime.
        if (index >= 0) this.replace(index, 1, rows);
        this.draw();
      });
    return row.loading;
  }

  private async read(top: Level): Promise<Row[]> {
    const { separator, revision, signal } = this.source;
    const body = { prefix: toBase64(top.prefix), separator: toBase64(separator), revision, from: top.next };
    const page = await post<Page>("/api/keys", body, signal);
    const rows: Row[] = [];
    let level = top;
    for (const prefix of page.opened.map(fromBase64)) {
      rows.push({ ...this.child(level, "folder", prefix), isOpen: true });
      level = { prefix, depth: level.depth + 1, size: 0, next: null };
    }
    for (const { key, is_folder } of page.children)
      rows.push(this.child(level, is_folder ? "folder" : "key", fromBase64(key)));
    // All keys in the folder may have been deleted in the meantime.
    if (level.size === 0 && page.next === null) rows.push({ ...pending(level), kind: "empty", label: "No keys" });
    level.next = page.next;
    return page.next === null ? rows : [...rows, pending(level)];
  }

  /** Creates the next row of a level. */
  private child(level: Level, kind: "folder" | "key", key: Key): Row {
    const { separator } = this.source;
    const folder = separator === "" ? -1 : level.prefix.lastIndexOf(separator);
    const label = show(key.slice(folder < 0 ? 0 : folder + separator.length)) || "(the prefix itself)";
    level.size += 1;
    return { kind, key, label, level, position: level.size, isOpen: false };
  }

  private replace(index: number, removed: number, rows: Row[]): void {
    this.rows.splice(index, removed, ...rows);
    if (this.current >= index + removed) this.current += rows.length - removed;
    else if (this.current >= index) this.current = rows.length > 0 ? index : index - 1;
  }

  private async open(folder: Row): Promise<void> {
    folder.isOpen = true;
    const first = pending({ prefix: folder.key, depth: folder.level.depth + 1, size: 0, next: null });
    this.replace(this.rows.indexOf(folder) + 1, 0, [first]);
    await this.load(first);
  }

  private close(folder: Row): void {
    folder.isOpen = false;
    const index = this.rows.indexOf(folder);
    let end = index + 1;
    while ((this.rows[end]?.level.depth ?? -1) > folder.level.depth) end += 1;
    this.replace(index + 1, end - index - 1, []);
    this.draw();
  }

  private draw(): void {
    const { scrollTop, clientHeight } = this.element;
    const first = Math.max(0, Math.floor(scrollTop / ROW_PIXELS) - OVERSCAN_ROWS);
    const last = Math.min(this.rows.length, Math.ceil((scrollTop + clientHeight) / ROW_PIXELS) + OVERSCAN_ROWS);
    this.container.style.height = `${this.rows.length * ROW_PIXELS}px`;
    this.drawLines(first, last);
    for (const row of this.rows.slice(first, last + PREFETCH_ROWS)) if (row.kind === "more") void this.load(row);
    if (first <= this.current && this.current < last)
      this.element.setAttribute("aria-activedescendant", `row-${this.current}`);
    else this.element.removeAttribute("aria-activedescendant");
    void this.count(first, last);
    if (this.isEmpty === this.wasEmpty) return;
    this.wasEmpty = this.isEmpty;
    this.emptied(this.isEmpty);
  }

  /** Reuses the elements of unchanged rows. This is faster, and stops screen readers from announcing them again. */
  private drawLines(first: number, last: number): void {
    const before = this.lines;
    this.lines = new Map();
    for (const [offset, row] of this.rows.slice(first, last).entries()) {
      const index = first + offset;
      const { kind, isOpen, count, level } = row;
      const state = [
        index,
        kind,
        row.label,
        isOpen,
        count,
        level.next === null && level.size,
        row.position,
        index === this.current,
        row.key === this.selected,
      ].join();
      const old = before.get(row);
      this.lines.set(row, old?.state === state ? old : { line: this.line(row, index), state });
    }
    for (const [row, old] of before) if (this.lines.get(row) !== old) old.line.remove();
    let next = this.container.firstElementChild;
    for (const { line } of this.lines.values()) {
      if (line === next) next = line.nextElementSibling;
      else this.container.insertBefore(line, next);
    }
  }

  private line(row: Row, index: number): HTMLElement {
    const isFolder = row.kind === "folder";
    const isSelected = row.kind === "key" && row.key === this.selected;
    const isRetrying = row.kind === "more" && row.error !== undefined;
    const classes = [row.kind, index === this.current && "current", isSelected && "selected"];
    const line = element(
      "div",
      {
        id: `row-${index}`,
        class: classes.filter(Boolean).join(" "),
        role: "treeitem",
        "aria-level": row.level.depth + 1,
        "aria-posinset": row.position,
        // ARIA uses -1 for an unknown size.
        "aria-setsize": row.level.next === null ? Math.max(row.level.size, 1) : -1,
        "aria-expanded": isFolder ? String(row.isOpen) : undefined,
        "aria-selected": String(isSelected),
      },
      element("span", { class: row.error ? "label problem" : "label", role: isRetrying && "alert" }, row.label),
      isFolder && element("span", { class: "count" }, row.count === undefined ? "" : number(row.count)),
    );
    line.style.top = `${index * ROW_PIXELS}px`;
    line.style.paddingInlineStart = `${row.level.depth * 16 + 26}px`;
    return line;
  }

  /** Counts the keys of the visible folders, a few at a time. */
  private async count(first: number, last: number): Promise<void> {
    const uncounted = this.rows.slice(first, last).filter((row) => row.kind === "folder" && row.count === undefined);
    if (this.isCounting || !this.canCount || uncounted.length === 0) return;
    this.isCounting = true;
    try {
      await retrying(
        () => this.readCounts(uncounted.slice(0, COUNT_BATCH_SIZE)),
        () => {},
        this.source.signal,
      );
    } catch {
      // The tree is usable without counts, and the error is shown when a folder fails to load.
      this.canCount = false;
      return;
    } finally {
      this.isCounting = false;
    }
    this.draw();
  }

  private async readCounts(folders: Row[]): Promise<void> {
    const { revision, signal } = this.source;
    const counts = await post<number[]>(
      "/api/counts",
      { prefixes: folders.map((row) => toBase64(row.key)), revision },
      signal,
    );
    for (const [index, row] of folders.entries()) row.count = counts[index] ?? 0;
  }

  /** Returns the index of the clicked row. If the row was redrawn during the click, uses the pointer's position. */
  private rowIndex(event: MouseEvent): number {
    const line = (event.target as Element).closest("[role=treeitem]");
    if (line) return Number(line.id.slice("row-".length));
    return Math.floor((event.clientY - this.container.getBoundingClientRect().top) / ROW_PIXELS);
  }

  private activate(index: number): void {
    const row = this.rows[index];
    if (!row) return;
    this.current = index;
    if (row.kind === "folder") this.toggle(row);
    if (row.kind === "key") this.select(row.key);
    if (row.kind === "failed") this.replace(index, 1, [pending(row.level)]);
    this.draw();
  }

  private toggle(folder: Row): void {
    if (folder.isOpen) this.close(folder);
    else void this.open(folder);
  }

  private onKeyDown(event: KeyboardEvent): void {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const row = this.rows[this.current];
    const page = Math.max(1, Math.floor(this.element.clientHeight / ROW_PIXELS) - 1);
    const moves: Record<string, number> = {
      ArrowDown: this.current + 1,
      ArrowUp: this.current - 1,
      PageDown: this.current + page,
      PageUp: this.current - page,
      Home: 0,
      End: this.rows.length - 1,
    };
    const to = moves[event.key];
    if (to !== undefined) this.move(to);
    else if (event.key === "Enter" || event.key === " ") this.activate(this.current);
    else if (event.key === "ArrowRight" && row?.kind === "folder") {
      if (row.isOpen) this.move(this.current + 1);
      else this.toggle(row);
    } else if (event.key === "ArrowLeft" && row) {
      const isAbove = (other: Row, index: number) => index < this.current && other.level.depth < row.level.depth;
      if (row.isOpen) this.toggle(row);
      else this.move(this.rows.findLastIndex(isAbove));
    } else if (event.key.length === 1) this.find(event.key);
    else return;
    event.preventDefault();
  }

  /** Moves to the next row that begins with the typed letters. */
  private find(char: string): void {
    const now = Date.now();
    this.typed = now - this.typedAt < 800 ? this.typed + char : char;
    this.typedAt = now;
    const start = this.typed.length === 1 ? this.current + 1 : this.current;
    const matches = (row: Row) => row.label.toLowerCase().startsWith(this.typed.toLowerCase());
    const below = this.rows.findIndex((row, index) => index >= start && matches(row));
    const index = below >= 0 ? below : this.rows.findIndex(matches);
    if (index >= 0) this.move(index);
  }

  private move(to: number): void {
    if (this.rows.length === 0) return;
    this.current = Math.min(Math.max(to, 0), this.rows.length - 1);
    const top = this.current * ROW_PIXELS;
    const { scrollTop, clientHeight } = this.element;
    if (top < scrollTop) this.element.scrollTop = top;
    else if (top + ROW_PIXELS > scrollTop + clientHeight) this.element.scrollTop = top + ROW_PIXELS - clientHeight;
    this.draw();
  }
}
