// The tree of keys. Only the visible rows are in the page, and only the levels that were opened are in memory.

import { ask } from "./api.js";
import { element } from "./element.js";
import { fromBase64, type Key, number, show, toBase64 } from "./text.js";

const ROW_PIXELS = 28;
const ROWS_AROUND = 12;
/** The next page of a folder is loaded when its place comes so near. */
const ROWS_AHEAD = 200;
/** Folders that are counted with one request. */
const COUNTS = 20;

/** What is directly below a prefix. */
interface Level {
  prefix: Key;
  depth: number;
  /** Number of rows that were loaded. */
  size: number;
  /** Where the next page begins. None before the first page and after the last one. */
  next: string | null;
}

interface Row {
  /** "more" stands for a page that is not loaded yet, and "failed" for one that could not be loaded. */
  kind: "folder" | "key" | "more" | "failed" | "empty";
  key: Key;
  label: string;
  level: Level;
  /** Number of the row on its level, from 1 on. */
  position: number;
  isOpen: boolean;
  count?: number;
  loading?: Promise<void>;
  error?: unknown;
}

interface Page {
  /** Folders that are alone on their level. The children are those of the last one. */
  opened: string[];
  children: { key: string; is_folder: boolean }[];
  next: string | null;
}

export interface Source {
  prefix: Key;
  separator: Key;
  revision: number;
  /** Ends the requests when another tree is shown. */
  signal: AbortSignal;
}

function waiting(level: Level): Row {
  return { kind: "more", key: "", label: "Loading…", level, position: level.size + 1, isOpen: false };
}

export class Tree {
  readonly element: HTMLElement;
  private readonly rows: Row[] = [];
  private readonly space: HTMLElement;
  /** The rows that are in the page, and what each one shows. */
  private lines = new Map<Row, { line: HTMLElement; state: string }>();
  private current = -1;
  private isCounting = false;
  private canCount = true;
  private selected: Key | undefined;
  private typed = "";
  private typedAt = 0;

  constructor(
    private readonly source: Source,
    private readonly select: (key: Key) => void,
  ) {
    this.space = element("div", { class: "rows", role: "presentation" });
    this.element = element(
      "div",
      {
        class: "tree",
        role: "tree",
        tabindex: 0,
        "aria-label": "Keys",
        onscroll: () => this.draw(),
        onkeydown: (event: KeyboardEvent) => this.press(event),
        onclick: (event: MouseEvent) => this.activate(this.placeOf(event)),
      },
      this.space,
    );
    new ResizeObserver(() => this.draw()).observe(this.element);
  }

  /** Loads the first level. Fails if it cannot be read. */
  async start(): Promise<void> {
    const top = waiting({ prefix: this.source.prefix, depth: 0, size: 0, next: null });
    this.rows.push(top);
    this.draw();
    await this.load(top);
    if (top.kind === "failed") throw top.error;
    if (this.rows.length === 0) this.rows.push({ ...top, kind: "empty", label: "No keys" });
    this.draw();
  }

  get isEmpty(): boolean {
    return this.rows[0]?.kind === "empty";
  }

  /** Whether the prefix of the tree is the whole name of a key. */
  get beginsWithKey(): boolean {
    return this.rows[0]?.kind === "key" && this.rows[0].key === this.source.prefix;
  }

  /** Marks the key that is shown beside the tree, and opens the folders that it is in. */
  async mark(key: Key | undefined): Promise<void> {
    this.selected = key;
    if (key !== undefined) await this.reveal(key);
    this.draw();
  }

  private async reveal(key: Key): Promise<void> {
    const isOn = (row: Row) =>
      row.kind === "key" ? row.key === key : row.kind === "folder" && key.startsWith(row.key);
    while (true) {
      const place = this.rows.findLastIndex(isOn);
      const row = this.rows[place];
      if (row?.kind === "key" && place !== this.current) this.move(place);
      // The key is on a later page of its folder, or in none of these folders.
      if (row?.kind !== "folder" || row.isOpen) return;
      await this.open(row);
    }
  }

  /** Puts the next page of a level in the place of the row that stands for it. */
  private load(row: Row): Promise<void> {
    row.loading ??= this.read(row.level)
      .catch((error) => {
        const text = error instanceof Error ? error.message : String(error);
        return [Object.assign(row, { kind: "failed", label: `${text} (click to try again)`, error })];
      })
      .then((rows) => {
        const place = this.rows.indexOf(row);
        // Its folder may be closed by now.
        if (place >= 0) this.replace(place, 1, rows);
        this.draw();
      });
    return row.loading;
  }

  private async read(top: Level): Promise<Row[]> {
    const { separator, revision, signal } = this.source;
    const body = { prefix: toBase64(top.prefix), separator: toBase64(separator), revision, from: top.next };
    const page = await ask<Page>("/api/keys", body, signal);
    const rows: Row[] = [];
    let level = top;
    for (const prefix of page.opened.map(fromBase64)) {
      rows.push({ ...this.child(level, "folder", prefix), isOpen: true });
      level = { prefix, depth: level.depth + 1, size: 0, next: null };
    }
    for (const { key, is_folder } of page.children)
      rows.push(this.child(level, is_folder ? "folder" : "key", fromBase64(key)));
    level.next = page.next;
    return page.next === null ? rows : [...rows, waiting(level)];
  }

  /** The next row of a level. */
  private child(level: Level, kind: "folder" | "key", key: Key): Row {
    const { separator } = this.source;
    const folder = separator === "" ? -1 : level.prefix.lastIndexOf(separator);
    const label = show(key.slice(folder < 0 ? 0 : folder + separator.length)) || "(the prefix itself)";
    level.size += 1;
    return { kind, key, label, level, position: level.size, isOpen: false };
  }

  private replace(place: number, removed: number, rows: Row[]): void {
    this.rows.splice(place, removed, ...rows);
    if (this.current >= place + removed) this.current += rows.length - removed;
    else if (this.current >= place) this.current = rows.length > 0 ? place : place - 1;
  }

  private async open(folder: Row): Promise<void> {
    folder.isOpen = true;
    const first = waiting({ prefix: folder.key, depth: folder.level.depth + 1, size: 0, next: null });
    this.replace(this.rows.indexOf(folder) + 1, 0, [first]);
    await this.load(first);
  }

  private close(folder: Row): void {
    folder.isOpen = false;
    const place = this.rows.indexOf(folder);
    let end = place + 1;
    while ((this.rows[end]?.level.depth ?? -1) > folder.level.depth) end += 1;
    this.replace(place + 1, end - place - 1, []);
    this.draw();
  }

  private draw(): void {
    const { scrollTop, clientHeight } = this.element;
    const first = Math.max(0, Math.floor(scrollTop / ROW_PIXELS) - ROWS_AROUND);
    const last = Math.min(this.rows.length, Math.ceil((scrollTop + clientHeight) / ROW_PIXELS) + ROWS_AROUND);
    this.space.style.height = `${this.rows.length * ROW_PIXELS}px`;
    this.drawLines(first, last);
    for (const row of this.rows.slice(first, last + ROWS_AHEAD)) if (row.kind === "more") void this.load(row);
    if (first <= this.current && this.current < last)
      this.element.setAttribute("aria-activedescendant", `row-${this.current}`);
    else this.element.removeAttribute("aria-activedescendant");
    void this.count(first, last);
  }

  /** Keeps the lines that have not changed. That is faster, and a screen reader does not read them again. */
  private drawLines(first: number, last: number): void {
    const before = this.lines;
    this.lines = new Map();
    for (const [offset, row] of this.rows.slice(first, last).entries()) {
      const place = first + offset;
      const { kind, isOpen, count, level } = row;
      const state = [
        place,
        kind,
        isOpen,
        count,
        level.next === null,
        place === this.current,
        row.key === this.selected,
      ].join();
      const old = before.get(row);
      this.lines.set(row, old?.state === state ? old : { line: this.line(row, place), state });
    }
    for (const [row, old] of before) if (this.lines.get(row) !== old) old.line.remove();
    let next = this.space.firstElementChild;
    for (const { line } of this.lines.values()) {
      if (line === next) next = line.nextElementSibling;
      else this.space.insertBefore(line, next);
    }
  }

  private line(row: Row, place: number): HTMLElement {
    const isFolder = row.kind === "folder";
    const isSelected = row.kind === "key" && row.key === this.selected;
    const classes = [row.kind, place === this.current && "current", isSelected && "selected"];
    const line = element(
      "div",
      {
        id: `row-${place}`,
        class: classes.filter(Boolean).join(" "),
        role: "treeitem",
        "aria-level": row.level.depth + 1,
        "aria-posinset": row.position,
        // -1 stands for an unknown number.
        "aria-setsize": row.level.next === null ? Math.max(row.level.size, 1) : -1,
        "aria-expanded": isFolder ? String(row.isOpen) : undefined,
        "aria-selected": String(isSelected),
      },
      element("span", { class: "label" }, row.label),
      isFolder && element("span", { class: "count" }, row.count === undefined ? "" : number(row.count)),
    );
    line.style.top = `${place * ROW_PIXELS}px`;
    line.style.paddingInlineStart = `${row.level.depth * 16 + 26}px`;
    return line;
  }

  /** Counts the keys of the visible folders, a few at a time. */
  private async count(first: number, last: number): Promise<void> {
    const open = this.rows.slice(first, last).filter((row) => row.kind === "folder" && row.count === undefined);
    if (this.isCounting || !this.canCount || open.length === 0) return;
    this.isCounting = true;
    const folders = open.slice(0, COUNTS);
    try {
      const prefixes = folders.map((row) => toBase64(row.key));
      const counts = await ask<number[]>(
        "/api/counts",
        { prefixes, revision: this.source.revision },
        this.source.signal,
      );
      folders.forEach((row, place) => {
        row.count = counts[place] ?? 0;
      });
    } catch {
      // The tree is useful without numbers, and the next level says what is wrong.
      this.canCount = false;
      return;
    } finally {
      this.isCounting = false;
    }
    this.draw();
  }

  /** The row that was clicked. If it was drawn again during the click, only the place of the pointer tells which one. */
  private placeOf(event: MouseEvent): number {
    const line = (event.target as Element).closest("[role=treeitem]");
    if (line) return Number(line.id.slice("row-".length));
    return Math.floor((event.clientY - this.space.getBoundingClientRect().top) / ROW_PIXELS);
  }

  private activate(place: number): void {
    const row = this.rows[place];
    if (!row) return;
    this.current = place;
    if (row.kind === "folder") this.toggle(row);
    if (row.kind === "key") this.select(row.key);
    if (row.kind === "failed") this.replace(place, 1, [waiting(row.level)]);
    this.draw();
  }

  private toggle(folder: Row): void {
    if (folder.isOpen) this.close(folder);
    else void this.open(folder);
  }

  private press(event: KeyboardEvent): void {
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
      const isAbove = (other: Row, place: number) => place < this.current && other.level.depth < row.level.depth;
      if (row.isOpen) this.toggle(row);
      else this.move(this.rows.findLastIndex(isAbove));
    } else if (event.key.length === 1) this.find(event.key);
    else return;
    event.preventDefault();
  }

  /** Moves to the next row that begins with the typed letters. */
  private find(letter: string): void {
    const now = Date.now();
    this.typed = now - this.typedAt < 800 ? this.typed + letter : letter;
    this.typedAt = now;
    const start = this.typed.length === 1 ? this.current + 1 : this.current;
    const matches = (row: Row) => row.label.toLowerCase().startsWith(this.typed.toLowerCase());
    const below = this.rows.findIndex((row, place) => place >= start && matches(row));
    const place = below >= 0 ? below : this.rows.findIndex(matches);
    if (place >= 0) this.move(place);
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
