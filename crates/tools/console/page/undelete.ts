// Finds the deleted keys under a prefix, and restores them after a preview. Existing keys are never changed.

import { type About, post, retrying } from "./api.js";
import { confirmation } from "./change.js";
import { element, notify, quiet } from "./element.js";
import { counted, fromBase64, type Key, number, show, toBase64 } from "./text.js";
import type { Source } from "./tree.js";

interface Page {
  keys: string[];
  existing: number;
  without_lease: number;
  too_large: number;
  shown: number;
  left: number;
  next: object | null;
}

/** The maximum number of keys that the preview lists. */
const PREVIEW_KEYS_MAX = 200;

/** The number of keys that a prefix had at a revision. */
interface Population {
  revision: number;
  keys: number;
}

interface Deletion {
  last: Population | null;
  fullest: Population | null;
  is_compacted: boolean;
}

/** For a prefix without keys, returns links to the revisions before its deletion. `address` gives a revision's URL. */
export async function deletionOffer(
  about: About,
  { prefix, revision, signal }: Source,
  address: (revision: number) => string,
): Promise<HTMLElement[]> {
  const read = () => post<Deletion>("/api/deletion", { prefix: toBase64(prefix), revision }, signal);
  // The tree shows the errors of an outage.
  const { last, fullest, is_compacted } = await retrying(read, () => {}, signal);
  if (!last) {
    const advice = about.has_backup ? "enter a time before the deletion" : "start the console with --backup";
    return is_compacted ? [quiet(`If these keys were deleted before the last compaction, ${advice}.`)] : [];
  }
  const link = (to: Population, text: string) => element("a", { class: "button", href: address(to.revision) }, text);
  return [
    element("span", {}, `Revision ${number(last.revision + 1)} deleted ${counted(last.keys, "key")} with this prefix.`),
    link(last, "Show the prefix before the deletion"),
    ...(fullest
      ? [link(fullest, `Show its ${number(fullest.keys)} keys at revision ${number(fullest.revision)}`)]
      : []),
  ];
}

export function undelete(prefix: Key, revision: number, changed: () => void): Promise<void> {
  /** The cluster revision that the preview was compared against. */
  let shown = 0;
  /** Requests every page in turn, and passes the progress to `report`. */
  const pages = async (path: string, report: (text: string) => void, signal: AbortSignal) => {
    const totals = { names: [] as string[], keys: 0, existing: 0, withoutLease: 0, tooLarge: 0 };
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
      totals.tooLarge += page.too_large;
      report(`${counted(totals.keys, "deleted key")} so far, ${number(page.left)} left to check…`);
    } while (from !== null && !signal.aborted);
    return { ...totals, isDone: from === null };
  };
  const preview = async (report: (text: string) => void, signal: AbortSignal) => {
    shown = 0;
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
    const { keys, tooLarge, isDone } = await pages("/api/undelete", report, signal);
    notify(`${counted(keys, "key")} restored${isDone ? "" : " before you stopped"}`);
    changed();
    if (tooLarge > 0) throw new Error(`Values that are too large for a transaction stay deleted: ${number(tooLarge)}.`);
  };
  const title = `Restore the deleted keys ${prefix === "" ? "in the whole store" : `under ${show(prefix)}`}?`;
  return confirmation({ title, action: "Restore", isRisky: false, preview, act });
}
