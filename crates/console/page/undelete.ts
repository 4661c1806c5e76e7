// Brings back the deleted keys of a prefix, after a preview. Keys that exist are never changed.

import { ask } from "./api.js";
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

/** Keys that the preview names. */
const NAMES = 200;

export function undelete(prefix: Key, revision: number, changed: () => void): Promise<void> {
  /** The revision of the cluster with which the preview has compared. */
  let shown = 0;
  /** Goes through all pages. `tell` gets the progress. */
  const pages = async (path: string, tell: (text: string) => void, signal: AbortSignal) => {
    const sum = { names: [] as string[], keys: 0, existing: 0, withoutLease: 0 };
    let from: object | null = null;
    do {
      // A page that is being written is waited for, so that the count is right.
      const page: Page = await ask<Page>(path, { prefix: toBase64(prefix), revision, shown, from }).catch((error) => {
        if (path === "/api/undelete") error.message += ` At least ${counted(sum.keys, "key")} came back before.`;
        throw error;
      });
      [shown, from] = [page.shown, page.next];
      sum.names.push(...page.keys.slice(0, NAMES - sum.names.length));
      sum.keys += page.keys.length;
      sum.existing += page.existing;
      sum.withoutLease += page.without_lease;
      tell(`${counted(sum.keys, "deleted key")} so far, ${number(page.left)} left to look at…`);
    } while (from !== null && !signal.aborted);
    return { ...sum, isWhole: from === null };
  };
  const preview = async (tell: (text: string) => void, signal: AbortSignal) => {
    const { names, keys, existing, withoutLease } = await pages("/api/deleted", tell, signal);
    const notes = [
      existing > 0 && `Keys that exist now stay as they are: ${number(existing)}.`,
      withoutLease > 0 && `Keys whose lease has ended, and keys of locks, stay deleted: ${number(withoutLease)}.`,
    ].filter((note) => note !== false);
    if (keys === 0) throw new Error(["There is no key to bring back.", ...notes].join(" "));
    const lines = names.map((name) => element("span", { class: "added" }, `+ ${show(fromBase64(name))}\n`));
    if (keys > names.length)
      lines.push(element("span", { class: "left-out" }, `and ${number(keys - names.length)} more`));
    return [
      element("p", {}, `${counted(keys, "key")} will be created, with the values of revision ${number(revision)}.`),
      element("pre", { class: "difference", tabindex: 0, role: "group", "aria-label": "Keys" }, ...lines),
      ...notes.map(quiet),
    ];
  };
  const act = async (tell: (text: string) => void, signal: AbortSignal) => {
    const { keys, isWhole } = await pages("/api/undelete", tell, signal);
    notify(`${counted(keys, "key")} came back${isWhole ? "" : " before you stopped"}`);
    changed();
  };
  const title = `Bring back the deleted keys ${prefix === "" ? "of the whole store" : `below ${show(prefix)}`}?`;
  return confirmation({ title, action: "Bring back", isRisky: false, preview, act });
}
