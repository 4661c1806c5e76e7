import { post, retrying } from "./api.js";
import { Age, pause } from "./clock.js";
import { element, messageOf } from "./element.js";
import { fromBase64, number, show, toBase64 } from "./text.js";
const ROW_PIXELS = 28;
const OVERSCAN_ROWS = 12;
const PREFETCH_ROWS = 200;
const COUNT_BATCH_SIZE = 20;
const AUTO_EXPAND_ROWS_MAX = 5;
const FIRST_PAUSE_MILLIS = 1000;
function pending(level) {
    return { kind: "more", key: "", label: "Loading…", level, position: level.size + 1, isOpen: false };
}
const isLoaded = (row) => row.kind === "key" || row.kind === "folder";
export class Tree {
    source;
    select;
    emptied;
    element;
    age = new Age();
    rows = [];
    refreshed = "";
    container;
    lines = new Map();
    current = -1;
    isCounting = false;
    canCount = true;
    wasEmpty = false;
    selected;
    typed = "";
    typedAt = 0;
    constructor(source, select, emptied) {
        this.source = source;
        this.select = select;
        this.emptied = emptied;
        this.container = element("div", { class: "rows", role: "presentation" });
        this.element = element("div", {
            class: "tree",
            role: "tree",
            tabindex: 0,
            "aria-label": "Keys",
            onscroll: () => this.draw(),
            onkeydown: (event) => this.onKeyDown(event),
            onclick: (event) => this.activate(this.rowIndex(event)),
        }, this.container);
        new ResizeObserver(() => this.draw()).observe(this.element);
    }
    async start() {
        const { prefix, revision, signal } = this.source;
        const top = pending({ prefix, depth: 0, size: 0, next: null });
        this.rows.push(top);
        this.draw();
        await this.load(top);
        if (top.kind === "failed")
            throw top.error;
        this.draw();
        const [folder, other] = this.rows.filter((row) => row.kind === "folder");
        if (prefix === "" && this.rows.length <= AUTO_EXPAND_ROWS_MAX && folder && !other && !folder.isOpen)
            await this.open(folder);
        if (revision > 0)
            return;
        this.age.read();
        void pause(FIRST_PAUSE_MILLIS, signal).then(() => this.age.follow(() => this.refresh(), signal));
    }
    visible() {
        const { scrollTop, clientHeight } = this.element;
        return this.rows.slice(Math.floor(scrollTop / ROW_PIXELS), Math.ceil((scrollTop + clientHeight) / ROW_PIXELS));
    }
    async refresh() {
        const { prefix, signal } = this.source;
        if (!this.element.checkVisibility())
            return false;
        const { revision } = await post("/api/revisions", { key: toBase64(prefix) }, signal);
        const visible = this.visible().filter((row) => isLoaded(row) || row.kind === "empty");
        const state = JSON.stringify([revision, visible.map((row) => row.key)]);
        if (state === this.refreshed)
            return true;
        for (const level of new Set(visible.map((row) => row.level)))
            await this.refreshLevel(level, visible);
        const folders = this.visible().filter((row) => row.kind === "folder");
        for (let at = 0; at < folders.length; at += COUNT_BATCH_SIZE)
            await this.readCounts(folders.slice(at, at + COUNT_BATCH_SIZE));
        this.refreshed = state;
        this.draw();
        return true;
    }
    async refreshLevel(level, visible) {
        const { separator, signal } = this.source;
        const loaded = this.rows.filter((row) => row.level === level && isLoaded(row));
        const first = visible.find((row) => row.level === level);
        const from = loaded[loaded.indexOf(first) - 1]?.key ?? (level.prefix || "\0");
        const body = {
            prefix: toBase64(level.prefix),
            separator: toBase64(separator),
            from: toBase64(from),
            is_short: true,
        };
        this.merge(level, from, await post("/api/keys", body, signal));
    }
    merge(level, from, page) {
        const ends = [page.next, level.next].filter((end) => end !== null).map(fromBase64);
        const isCovered = (key) => key >= from && ends.every((end) => key < end);
        const start = this.rows.findIndex((row) => row.level === level);
        if (start < 0)
            return;
        const groups = [];
        let end = start;
        for (let row = this.rows[end]; row && row.level.depth >= level.depth; row = this.rows[++end]) {
            if (row.level === level)
                groups.push([row]);
            else
                groups.at(-1)?.push(row);
        }
        const isOld = ([row]) => isLoaded(row) && isCovered(row.key);
        const old = new Map(groups.filter(isOld).map((group) => [group[0].key, group]));
        const children = page.children.map(({ key, is_folder }) => ({ key: fromBase64(key), is_folder }));
        const fresh = children
            .filter(({ key }) => isCovered(key))
            .map(({ key, is_folder }) => old.get(key) ?? [this.child(level, is_folder ? "folder" : "key", key)]);
        const isBefore = ([row]) => isLoaded(row) && row.key < from;
        const after = groups.filter((group) => !isOld(group) && !isBefore(group) && group[0].kind !== "empty");
        const merged = [...groups.filter(isBefore), ...fresh, ...after];
        if (merged.length === 0)
            merged.push([{ ...pending(level), kind: "empty", label: "No keys" }]);
        for (const [index, [row]] of merged.entries())
            row.position = index + 1;
        level.size = merged.filter(([row]) => isLoaded(row)).length;
        const current = this.rows[this.current];
        this.rows = [this.rows.slice(0, start), merged.flat(), this.rows.slice(end)].flat();
        const index = current ? this.rows.indexOf(current) : -1;
        this.current = index >= 0 ? index : Math.min(this.current, this.rows.length - 1);
        this.draw();
    }
    get isEmpty() {
        return this.rows[0]?.kind === "empty";
    }
    get beginsWithKey() {
        return this.rows[0]?.kind === "key" && this.rows[0].key === this.source.prefix;
    }
    async mark(key) {
        this.selected = key;
        if (key !== undefined)
            await this.reveal(key);
        this.draw();
    }
    async reveal(key) {
        const isOnPath = (row) => row.kind === "key" ? row.key === key : row.kind === "folder" && key.startsWith(row.key);
        while (true) {
            const index = this.rows.findLastIndex(isOnPath);
            const row = this.rows[index];
            if (row?.kind === "key" && index !== this.current)
                this.move(index);
            if (row?.kind !== "folder" || row.isOpen)
                return;
            await this.open(row);
        }
    }
    load(row) {
        const report = (error) => {
            Object.assign(row, { label: messageOf(error), error });
            this.draw();
        };
        row.loading ??= retrying(() => this.read(row.level), report, this.source.signal)
            .catch((error) => [
            Object.assign(row, { kind: "failed", label: `${messageOf(error)} (click to try again)`, error }),
        ])
            .then((rows) => {
            const index = this.rows.indexOf(row);
            if (index >= 0)
                this.replace(index, 1, rows);
            this.draw();
        });
        return row.loading;
    }
    async read(top) {
        const { separator, revision, signal } = this.source;
        const body = { prefix: toBase64(top.prefix), separator: toBase64(separator), revision, from: top.next };
        const page = await post("/api/keys", body, signal);
        const rows = [];
        let level = top;
        for (const prefix of page.opened.map(fromBase64)) {
            rows.push({ ...this.child(level, "folder", prefix), isOpen: true });
            level = { prefix, depth: level.depth + 1, size: 0, next: null };
        }
        for (const { key, is_folder } of page.children)
            rows.push(this.child(level, is_folder ? "folder" : "key", fromBase64(key)));
        if (level.size === 0 && page.next === null)
            rows.push({ ...pending(level), kind: "empty", label: "No keys" });
        level.next = page.next;
        return page.next === null ? rows : [...rows, pending(level)];
    }
    child(level, kind, key) {
        const { separator } = this.source;
        const folder = separator === "" ? -1 : level.prefix.lastIndexOf(separator);
        const label = show(key.slice(folder < 0 ? 0 : folder + separator.length)) || "(the prefix itself)";
        level.size += 1;
        return { kind, key, label, level, position: level.size, isOpen: false };
    }
    replace(index, removed, rows) {
        this.rows.splice(index, removed, ...rows);
        if (this.current >= index + removed)
            this.current += rows.length - removed;
        else if (this.current >= index)
            this.current = rows.length > 0 ? index : index - 1;
    }
    async open(folder) {
        folder.isOpen = true;
        const first = pending({ prefix: folder.key, depth: folder.level.depth + 1, size: 0, next: null });
        this.replace(this.rows.indexOf(folder) + 1, 0, [first]);
        await this.load(first);
    }
    close(folder) {
        folder.isOpen = false;
        const index = this.rows.indexOf(folder);
        let end = index + 1;
        while ((this.rows[end]?.level.depth ?? -1) > folder.level.depth)
            end += 1;
        this.replace(index + 1, end - index - 1, []);
        this.draw();
    }
    draw() {
        const { scrollTop, clientHeight } = this.element;
        const first = Math.max(0, Math.floor(scrollTop / ROW_PIXELS) - OVERSCAN_ROWS);
        const last = Math.min(this.rows.length, Math.ceil((scrollTop + clientHeight) / ROW_PIXELS) + OVERSCAN_ROWS);
        this.container.style.height = `${this.rows.length * ROW_PIXELS}px`;
        this.drawLines(first, last);
        for (const row of this.rows.slice(first, last + PREFETCH_ROWS))
            if (row.kind === "more")
                void this.load(row);
        if (first <= this.current && this.current < last)
            this.element.setAttribute("aria-activedescendant", `row-${this.current}`);
        else
            this.element.removeAttribute("aria-activedescendant");
        void this.count(first, last);
        if (this.isEmpty === this.wasEmpty)
            return;
        this.wasEmpty = this.isEmpty;
        this.emptied(this.isEmpty);
    }
    drawLines(first, last) {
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
        for (const [row, old] of before)
            if (this.lines.get(row) !== old)
                old.line.remove();
        let next = this.container.firstElementChild;
        for (const { line } of this.lines.values()) {
            if (line === next)
                next = line.nextElementSibling;
            else
                this.container.insertBefore(line, next);
        }
    }
    line(row, index) {
        const isFolder = row.kind === "folder";
        const isSelected = row.kind === "key" && row.key === this.selected;
        const isRetrying = row.kind === "more" && row.error !== undefined;
        const classes = [row.kind, index === this.current && "current", isSelected && "selected"];
        const line = element("div", {
            id: `row-${index}`,
            class: classes.filter(Boolean).join(" "),
            role: "treeitem",
            "aria-level": row.level.depth + 1,
            "aria-posinset": row.position,
            "aria-setsize": row.level.next === null ? Math.max(row.level.size, 1) : -1,
            "aria-expanded": isFolder ? String(row.isOpen) : undefined,
            "aria-selected": String(isSelected),
        }, element("span", { class: row.error ? "label problem" : "label", role: isRetrying && "alert" }, row.label), isFolder && element("span", { class: "count" }, row.count === undefined ? "" : number(row.count)));
        line.style.top = `${index * ROW_PIXELS}px`;
        line.style.paddingInlineStart = `${row.level.depth * 16 + 26}px`;
        return line;
    }
    async count(first, last) {
        const uncounted = this.rows.slice(first, last).filter((row) => row.kind === "folder" && row.count === undefined);
        if (this.isCounting || !this.canCount || uncounted.length === 0)
            return;
        this.isCounting = true;
        try {
            await retrying(() => this.readCounts(uncounted.slice(0, COUNT_BATCH_SIZE)), () => { }, this.source.signal);
        }
        catch {
            this.canCount = false;
            return;
        }
        finally {
            this.isCounting = false;
        }
        this.draw();
    }
    async readCounts(folders) {
        const { revision, signal } = this.source;
        const counts = await post("/api/counts", { prefixes: folders.map((row) => toBase64(row.key)), revision }, signal);
        for (const [index, row] of folders.entries())
            row.count = counts[index] ?? 0;
    }
    rowIndex(event) {
        const line = event.target.closest("[role=treeitem]");
        if (line)
            return Number(line.id.slice("row-".length));
        return Math.floor((event.clientY - this.container.getBoundingClientRect().top) / ROW_PIXELS);
    }
    activate(index) {
        const row = this.rows[index];
        if (!row)
            return;
        this.current = index;
        if (row.kind === "folder")
            this.toggle(row);
        if (row.kind === "key")
            this.select(row.key);
        if (row.kind === "failed")
            this.replace(index, 1, [pending(row.level)]);
        this.draw();
    }
    toggle(folder) {
        if (folder.isOpen)
            this.close(folder);
        else
            void this.open(folder);
    }
    onKeyDown(event) {
        if (event.ctrlKey || event.metaKey || event.altKey)
            return;
        const row = this.rows[this.current];
        const page = Math.max(1, Math.floor(this.element.clientHeight / ROW_PIXELS) - 1);
        const moves = {
            ArrowDown: this.current + 1,
            ArrowUp: this.current - 1,
            PageDown: this.current + page,
            PageUp: this.current - page,
            Home: 0,
            End: this.rows.length - 1,
        };
        const to = moves[event.key];
        if (to !== undefined)
            this.move(to);
        else if (event.key === "Enter" || event.key === " ")
            this.activate(this.current);
        else if (event.key === "ArrowRight" && row?.kind === "folder") {
            if (row.isOpen)
                this.move(this.current + 1);
            else
                this.toggle(row);
        }
        else if (event.key === "ArrowLeft" && row) {
            const isAbove = (other, index) => index < this.current && other.level.depth < row.level.depth;
            if (row.isOpen)
                this.toggle(row);
            else
                this.move(this.rows.findLastIndex(isAbove));
        }
        else if (event.key.length === 1)
            this.find(event.key);
        else
            return;
        event.preventDefault();
    }
    find(char) {
        const now = Date.now();
        this.typed = now - this.typedAt < 800 ? this.typed + char : char;
        this.typedAt = now;
        const start = this.typed.length === 1 ? this.current + 1 : this.current;
        const matches = (row) => row.label.toLowerCase().startsWith(this.typed.toLowerCase());
        const below = this.rows.findIndex((row, index) => index >= start && matches(row));
        const index = below >= 0 ? below : this.rows.findIndex(matches);
        if (index >= 0)
            this.move(index);
    }
    move(to) {
        if (this.rows.length === 0)
            return;
        this.current = Math.min(Math.max(to, 0), this.rows.length - 1);
        const top = this.current * ROW_PIXELS;
        const { scrollTop, clientHeight } = this.element;
        if (top < scrollTop)
            this.element.scrollTop = top;
        else if (top + ROW_PIXELS > scrollTop + clientHeight)
            this.element.scrollTop = top + ROW_PIXELS - clientHeight;
        this.draw();
    }
}
