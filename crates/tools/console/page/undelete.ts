// Restores the deleted keys under a prefix, after a preview. Existing keys are never changed.

import { post } from "./api.js";
import { confirmation } from "./change.js";
import { element, notify, quiet } from "./element.js";
import { counted, fromBase64, type Key, number, show, toBase64 } from "./text.js";

interface Page {
  keys: string[];
  existing: number;
  without_lease: number;
  shown: number;
  left: number;
  next: object | null;
}

/** The maximum number of keys that the preview lists. */
const PREVIEW_KEYS_MAX = 200;

export function undelete(prefix: Key, revision: number, changed: () => void): Promise<void> {
  /** The cluster revision that the preview was compared against. */
  let shown = 0;
  /** Requests every page in turn, and passes the progress to `report`. */
  const pages = async (path: string, report: (text: string) => void, signal: AbortSignal) => {
    const totals = { names: [] as string[], keys: 0, existing: 0, withoutLease: 0 };
    let from: object | null = null;
    do {
      // The request is not aborted when the dialog closes, so that the count includes a page that is being written.
      const page: Page = await post<Page>(path, { prefix: toBase64(prefix), revision, shown, from }).catch((error) => {
        if (path === "/api/undelete") error.message += ` At least ${counted(totals.keys, "key")} had been restored.`;
        throw error;
      });
      [shown, from] = [page.shown, page.next];
      totals.names.push(...page.keys.slice(0, PREVIEW_KEYS_MAX - totals.names.length));
      totals.keys += page.keys.length;
      totals.existing += page.existing;
      totals.withoutLease += page.without_lease;
      report(`${counted(totals.keys, "deleted key")} so far, ${number(page.left)} left to check…`);
    } while (from !== null && !signal.aborted);
    return { ...totals, isDone: from === null };
  };
  const preview = async (report: (text: string) => void, signal: AbortSignal) => {
    const { names, keys, existing, withoutLease } = await pages("/api/deleted", report, signal);
    const notes = [
      existing > 0 && `Existing keys, which are left unchanged: ${number(existing)}.`,
      withoutLease > 0 && `Lock keys and keys whose lease has expired stay deleted: ${number(withoutLease)}.`,
    ].filter((note) => note !== false);
    if (keys === 0) throw new Error(["There are no keys to restore.", ...notes].join(" "));
    const lines = names.map((name) => element("span", { class: "added" }, `+ ${show(fromBase64(name))}\n`));
    if (keys > names.length)
      lines.push(element("span", { class: "left-out" }, `and ${number(keys - names.length)} more`));
    return [
      element("p", {}, `${counted(keys, "key")} will be created, with the values of revision ${number(revision)}.`),
      element("pre", { class: "difference", tabindex: 0, role: "group", "aria-label": "Keys" }, ...lines),
      ...notes.map(quiet),
    ];
  };
  const act = async (report: (text: string) => void, signal: AbortSignal) => {
    const { keys, isDone } = await pages("/api/undelete", report, signal);
    notify(`${counted(keys, "key")} restored${isDone ? "" : " before you stopped"}`);
    changed();
  };
  const title = `Restore the deleted keys ${prefix === "" ? "in the whole store" : `under ${show(prefix)}`}?`;
  return confirmation({ title, action: "Restore", isRisky: false, preview, act });
}
