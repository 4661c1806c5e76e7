// Modifies keys. Each change is previewed and confirmed first, and is rejected if the key was modified in the meantime.

import { hasStatus, post, retrying, UNAVAILABLE } from "./api.js";
import { loading } from "./clock.js";
import { type Difference, differenceOf } from "./difference.js";
import { button, element, notify, path, problem, quiet } from "./element.js";
import { type Key, number, parse, show, toBase64 } from "./text.js";

type Target = { text: string } | { revision: number } | "deleted";

/** The fields of a stored key that a change needs, or null if the key does not exist. */
type Stored = { mod_revision: number; view: { text: string; is_exact: boolean } } | null;

type Preview = Difference & { warning: string | null };

/** An operation that reports its progress, and is aborted when its dialog closes. */
type Step<T> = (report: (text: string) => void, signal: AbortSignal) => Promise<T>;

interface Confirmation {
  title: string;
  /** The label of the confirmation button. */
  action: string;
  /** The label of the button that closes the dialog. */
  refusal?: string;
  isRisky: boolean;
  /** It is repeated after an outage. */
  preview: Step<HTMLElement[]>;
  act: Step<void>;
}

/** Shows a preview in a dialog, and applies the change if the user confirms. Resolves when the dialog closes. */
export async function confirmation({
  title,
  action,
  refusal = "Cancel",
  isRisky,
  preview,
  act,
}: Confirmation): Promise<void> {
  const closed = new AbortController();
  const dialog = element("dialog", { class: "change", "aria-labelledby": "change-title" });
  const ended = new Promise((resolve) => dialog.addEventListener("close", resolve));
  const content = element("div", { class: "preview" });
  const message = element("div", {}, loading());
  const report = (text: string) => message.replaceChildren(quiet(text));
  const fail = (error: unknown) => message.replaceChildren(problem(error));
  const prepare = (...notes: HTMLElement[]) =>
    retrying(() => preview(report, closed.signal), fail, closed.signal).then((parts) => {
      content.replaceChildren(...parts);
      message.replaceChildren(...notes);
      submit.disabled = false;
    }, fail);
  const write = async () => {
    submit.disabled = true;
    try {
      await act(report, closed.signal);
      dialog.close();
    } catch (error) {
      if (!dialog.open) throw error;
      fail(error);
      // A write is never repeated without the user, and the keys may have changed during an outage.
      if (hasStatus(error, UNAVAILABLE)) await prepare(quiet("The cluster is available again. Confirm once more."));
      else submit.disabled = false;
    }
  };
  const submit = button(action, () => void write(), { class: isRisky ? "risky" : "main", disabled: true });
  const cancel = button(refusal, () => dialog.close(), { autofocus: true });
  dialog.append(
    element("h2", { id: "change-title" }, title),
    content,
    message,
    element("div", { class: "bar end" }, cancel, submit),
  );
  document.body.append(dialog);
  dialog.showModal();
  void prepare();
  await ended;
  closed.abort();
  dialog.remove();
}

function confirm(key: Key, seen: number, to: Target, title: string, changed: () => void): Promise<void> {
  const change = { key: toBase64(key), seen, to };
  const read = (masked: boolean) => post<Preview>("/api/preview", { ...change, masked });
  const preview = async () => {
    // A value that the user has just typed does not need to be masked.
    const diff = await read(!(typeof to === "object" && "text" in to));
    const name = element("p", {}, element("code", {}, ...path(show(key))));
    return [name, differenceOf(diff, () => read(false)), ...(diff.warning ? [problem(diff.warning)] : [])];
  };
  const act = async () => {
    const response = await post<{ revision: number }>("/api/change", change);
    notify(`Written as revision ${number(response.revision)}`);
    changed();
  };
  const isRisky = to === "deleted";
  return confirmation({ title, action: isRisky ? "Delete" : "Write", isRisky, preview, act });
}

/** Deletes a key after confirmation. `seen` is the revision of the displayed value. */
export async function remove(key: Key, seen: number, changed: () => void): Promise<void> {
  await confirm(key, seen, "deleted", "Delete this key?", changed);
}

/** Restores the value of an earlier revision. It is read at `readableAt`, because its own revision may be compacted. */
export async function restore(key: Key, revision: number, readableAt: number, changed: () => void): Promise<void> {
  const current = await post<Stored>("/api/value", { key: toBase64(key) });
  const title = `Restore revision ${number(revision)}?`;
  await confirm(key, current?.mod_revision ?? 0, { revision: readableAt }, title, changed);
}

/**
 * Detects the line ending, so that it can be restored after a textarea has normalised it to \n. Returns undefined for
 * mixed line endings or a lone \r, which could not be restored.
 */
function lineEnding(text: string): "\n" | "\r\n" | undefined {
  if (!text.includes("\r")) return "\n";
  return /\r(?!\n)|(?<!\r)\n/.test(text) ? undefined : "\r\n";
}

/** Matches a JSON string, an empty object or array, or any other single non-space character. */
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\}|\[\]|\S/g;
/** JSON of this length or more is not indented for editing. */
const INDENTED_MAX = 256 * 1024;
const DEPTH_MAX = 40;

/** Strips whitespace from JSON, preserving numbers and field order. Returns undefined if the text is not JSON. */
function compact(text: string): string | undefined {
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  return text.match(JSON_TOKEN)?.join("");
}

function indented(json: string): string {
  let depth = 0;
  const line = (step: number) => {
    depth += step;
    return `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
  };
  return json.replace(JSON_TOKEN, (token) => {
    if (token === "{" || token === "[") return token + line(1);
    if (token === "}" || token === "]") return line(-1) + token;
    return token === "," ? token + line(0) : token === ":" ? ": " : token;
  });
}

/**
 * Asks before Escape, or leaving the page, discards what the user has typed in an editor. Returns a function that
 * closes the editor in the same way.
 */
function guardDraft(editor: HTMLDialogElement, isChanged: () => boolean): () => void {
  const act = async () => editor.close();
  const close = () => {
    if (!isChanged()) return editor.close();
    const preview = async () => [element("p", {}, "What you have typed has not been written.")];
    const labels = { title: "Discard your changes?", action: "Discard", refusal: "Keep editing" };
    void confirmation({ ...labels, isRisky: true, preview, act });
  };
  // Browsers let a page veto only the first of several close requests, so they are disabled altogether.
  editor.setAttribute("closedby", "none");
  editor.addEventListener("keydown", (event) => {
    if (event.key !== "Escape" || event.isComposing) return;
    event.preventDefault();
    close();
  });
  const warn = (event: Event) => isChanged() && event.preventDefault();
  addEventListener("beforeunload", warn);
  editor.addEventListener("close", () => removeEventListener("beforeunload", warn));
  return close;
}

/** Opens an editor for the key's value, or for a new key if `key` is null. */
export async function edit(key: Key | null, changed: (key: Key) => void): Promise<void> {
  let text = "";
  let seen = 0;
  if (key !== null) {
    const body = { key: toBase64(key), revision: 0, format: "text", extent: { whole: true } };
    const current = await post<Stored>("/api/value", body);
    if (!current?.view.is_exact) return notify("This key has changed since it was loaded. Open it again.");
    text = current.view.text;
    seen = current.mod_revision;
  }
  const lineEnd = lineEnding(text);
  if (!lineEnd) return notify("This value has mixed line endings, which the editor would not preserve.");
  const dialog = element("dialog", {
    class: "change",
    "aria-label": key === null ? "New key" : "Edit",
    onclose: () => dialog.remove(),
  });
  const name = element("input", { type: "text", required: true, spellcheck: "false", autocomplete: "off" });
  const field = element("textarea", { rows: 16, spellcheck: "false", "aria-label": "Value" });
  const isCompact = /^[[{]/.test(text) && text.length < INDENTED_MAX && compact(text) === text;
  field.value = isCompact ? indented(text) : text;
  const initial = field.value;
  const close = guardDraft(dialog, () => field.value !== initial || name.value !== "");
  const review = async () => {
    const target = key ?? parse(name.value);
    if (target === "") return name.focus();
    const newText = (isCompact && compact(field.value)) || field.value.replaceAll("\n", lineEnd);
    const title = key === null ? "Create this key?" : "Write this value?";
    const done = () => {
      dialog.close();
      changed(target);
    };
    dialog.classList.add("behind");
    await confirm(target, seen, { text: newText }, title, done);
    dialog.classList.remove("behind");
    field.focus();
  };
  dialog.append(
    element("h2", {}, key === null ? "New key" : element("code", {}, ...path(show(key)))),
    ...(key === null ? [element("label", {}, "Key ", name)] : []),
    field,
    ...(isCompact ? [quiet("This JSON is stored on one line, and will be saved on one line.")] : []),
    element(
      "div",
      { class: "bar end" },
      button("Cancel", close),
      button("Review…", () => void review(), { class: "main" }),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
}
