import { COMPACTED, hasStatus, post, retrying } from "./api.js";
import { restore } from "./change.js";
import { loading } from "./clock.js";
import { differenceOf } from "./difference.js";
import { button, element, problem, quiet } from "./element.js";
import { number, size, time, toBase64 } from "./text.js";
import { fetchTimes } from "./time.js";
const PAGE_ENTRIES = 20;
export class History {
    subject;
    list = element("ol", { class: "history" });
    end = element("div", { "aria-live": "polite" });
    element = element("section", { "aria-label": "History", tabindex: -1 }, this.list, this.end);
    managers = [];
    newest;
    timeCallbacks = new Map();
    isSampled = false;
    isThorough = false;
    constructor(subject) {
        this.subject = subject;
    }
    get isInUse() {
        return (this.isThorough ||
            this.list.childElementCount > PAGE_ENTRIES ||
            this.list.querySelector("li + li [open]") !== null);
    }
    start() {
        this.list.replaceChildren();
        this.managers = [];
        this.newest = undefined;
        this.isSampled = false;
        return this.loadMore({ revision: this.subject.revision, in_backup: false });
    }
    async loadMore(from) {
        const { key, signal } = this.subject;
        const limit = this.list.childElementCount + PAGE_ENTRIES;
        const report = (error) => this.end.replaceChildren(problem(error));
        let cursor = from;
        try {
            while (true) {
                const isSearching = this.isThorough && cursor.revision > 0;
                const searching = isSearching ? quiet(`Searching at revision ${number(cursor.revision)}…`) : loading();
                this.end.replaceChildren(cursor.in_backup ? quiet("Reading the backup…") : searching);
                const body = { key: toBase64(key), from: cursor, is_thorough: this.isThorough };
                const page = await retrying(() => post("/api/history", body, signal), report, signal);
                this.add(page, cursor.in_backup);
                if (page.next === null || this.list.childElementCount >= limit)
                    return this.finish(page);
                cursor = page.next;
            }
        }
        catch (error) {
            this.end.replaceChildren(problem(error), this.action("Try again", () => this.loadMore(cursor)));
        }
    }
    action(text, act) {
        return button(text, () => {
            this.element.focus({ preventScroll: true });
            void act();
        });
    }
    add({ entries, is_sampled }, inBackup) {
        this.isSampled ||= is_sampled;
        for (const entry of entries) {
            const line = entry.kind === "gap"
                ? quiet(`Revisions ${number(entry.first)} to ${number(entry.last)} are compacted, and not in the backup.`)
                : this.entry(entry, inBackup);
            if (this.list.childElementCount === 0 && line instanceof HTMLDetailsElement)
                line.open = true;
            this.list.append(element("li", {}, line));
        }
        if (this.subject.about.has_backup && !inBackup)
            void fetchTimes(this.timeCallbacks, this.subject.signal);
        this.timeCallbacks = new Map();
    }
    finish({ next, is_compacted }) {
        const parts = [];
        if (next !== null)
            parts.push(this.action("Older revisions", () => this.loadMore(next)));
        if (this.list.childElementCount === 0)
            parts.push(quiet("No revision of this key was found."));
        else if (!this.subject.about.has_backup)
            parts.push(quiet("The cluster does not record the time of a change. Use --backup to see the times."));
        if (is_compacted)
            parts.push(quiet(this.compactedNote("Older revisions were")));
        if (this.isSampled) {
            const search = () => {
                this.isThorough = true;
                return this.start();
            };
            const text = "Periods in which the key was missing were only sampled, so a short-lived version may not be listed.";
            parts.push(quiet(text), this.action("Search every revision", search));
        }
        this.end.replaceChildren(...parts);
    }
    compactedNote(what) {
        return this.subject.about.has_backup
            ? `${what} removed by a compaction. The backup begins later, or has a gap.`
            : `${what} removed by a compaction. If you have a backup, start the console with --backup.`;
    }
    author({ change }) {
        if (!change)
            return null;
        const isStale = (newer) => newer.time < change.time || (newer.time === change.time && newer.manager === change.manager);
        for (const [newer, name] of this.managers) {
            if (isStale(newer))
                name.replaceChildren(element("span", { class: "quiet" }, "writer not recorded"));
        }
        const name = element("span", {}, element("strong", {}, element("bdi", {}, change.manager)), !this.subject.about.has_backup && ` ${time(change.time)}`);
        this.managers.push([change, name]);
        return name;
    }
    entry(entry, inBackup) {
        this.newest ??= entry;
        const content = element("div", {});
        const put = entry.kind === "put" ? entry : undefined;
        const what = !put ? "deleted" : put.version === 1 ? "created" : `version ${number(put.version)}`;
        const when = element("time", {}, entry.time !== null && time(entry.time));
        this.timeCallbacks.set(entry.revision, (at) => when.replaceChildren(time(at)));
        const ontoggle = () => {
            if (details.open && content.childElementCount === 0)
                void this.compare(entry, content);
        };
        const details = element("details", { ontoggle }, element("summary", {}, element("span", { class: "quiet" }, `revision ${number(entry.revision)}`), element("span", {}, what), element("span", { class: "who" }, put && this.author(put), " ", when, inBackup && element("span", { class: "mode" }, "backup")), element("span", { class: "quiet" }, put && size(put.bytes))), content);
        return details;
    }
    async compare(entry, content) {
        const { key, signal } = this.subject;
        const put = entry.kind === "put" ? entry : undefined;
        const body = { key: toBase64(key), from: put?.version === 1 ? null : entry.revision - 1, to: put?.readable_at };
        let shown = loading();
        const replace = (next) => {
            shown.replaceWith(next);
            shown = next;
        };
        const read = (masked) => post("/api/difference", { ...body, masked }, signal);
        content.replaceChildren(shown, put ? this.actions(put) : "");
        try {
            const difference = await retrying(() => read(true), (error) => replace(problem(error)), signal);
            replace(differenceOf(difference, () => read(false)));
            if (!put)
                content.append(this.deletionActions(entry.revision - 1));
        }
        catch (error) {
            const compacted = hasStatus(error, COMPACTED);
            replace(compacted ? quiet(this.compactedNote("The version before this one was")) : problem(error));
        }
    }
    deletionActions(before) {
        const { about, key, folderAddress, changed } = this.subject;
        return element("div", { class: "bar" }, element("a", { class: "button", href: folderAddress(before) }, "Show its folder before the deletion"), about.may_write && button("Restore the deleted value…", () => void restore(key, before, before, changed)));
    }
    actions(put) {
        const { about, key, revision, address, changed } = this.subject;
        const isPresent = revision === 0 && put === this.newest;
        const restoreAction = about.may_write
            ? button("Restore this version…", () => void restore(key, put.revision, put.readable_at, changed))
            : element("span", { class: "quiet" }, "To restore it from here, start the console with --write.");
        const link = element("a", { class: "button", href: address(put.readable_at) }, "Show this version");
        return element("div", { class: "bar" }, link, !isPresent && restoreAction);
    }
}
