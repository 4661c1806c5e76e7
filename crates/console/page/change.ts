// Changes of keys. Each is shown and confirmed first, and has no effect if the key has changed since.

import { ask } from "./api.js";
import { type Difference, differenceOf } from "./difference.js";
import { button, element, notify, path, problem } from "./element.js";
import { type Key, number, parse, show, toBase64 } from "./text.js";

type Target = { text: string } | { revision: number } | "deleted";

/** The part of a stored key that a change needs. None if the key is missing. */
type Stored = { mod_revision: number; view: { text: string; is_exact: boolean } } | null;

/** Shows what will change, and writes it after a click. */
async function confirm(key: Key, seen: number, to: Target, title: string, changed: () => void): Promise<void> {
  const dialog = element("dialog", {
    class: "change",
    "aria-labelledby": "change-title",
    onclose: () => dialog.remove(),
  });
  const change = { key: toBase64(key), seen, to };
  const preview = element("p", { class: "quiet" }, "Loading…");
  const message = element("div", {});
  const write = async () => {
    go.disabled = true;
    try {
      const answer = await ask<{ revision: number }>("/api/change", change);
      dialog.close();
      notify(`Written as revision ${number(answer.revision)}`);
      changed();
    } catch (error) {
      message.replaceChildren(problem(error));
    }
  };
  const go = button(to === "deleted" ? "Delete" : "Write", () => void write(), {
    class: to === "deleted" ? "risky" : "main",
    disabled: true,
  });
  const cancel = button("Cancel", () => dialog.close(), { autofocus: true });
  dialog.append(
    element("h2", { id: "change-title" }, title),
    element("p", {}, element("code", {}, ...path(show(key)))),
    preview,
    message,
    element("div", { class: "bar end" }, cancel, go),
  );
  document.body.append(dialog);
  dialog.showModal();
  try {
    preview.replaceWith(differenceOf(await ask<Difference>("/api/preview", change)));
    go.disabled = false;
  } catch (error) {
    preview.replaceWith(problem(error));
  }
}

/** `seen` is the revision of the value that the page shows. */
export async function remove(key: Key, seen: number, changed: () => void): Promise<void> {
  await confirm(key, seen, "deleted", "Delete this key?", changed);
}

/** Writes the value of a revision again. It is read at `readableAt`, because its own revision may be compacted. */
export async function restore(key: Key, revision: number, readableAt: number, changed: () => void): Promise<void> {
  const now = await ask<Stored>("/api/value", { key: toBase64(key) });
  const title = `Return to revision ${number(revision)}?`;
  await confirm(key, now?.mod_revision ?? 0, { revision: readableAt }, title, changed);
}

/** Text fields have only \n at the end of lines. None if the text could not be written back as it was. */
function lineEnds(text: string): "\n" | "\r\n" | undefined {
  if (!text.includes("\r")) return "\n";
  return /\r(?!\n)|(?<!\r)\n/.test(text) ? undefined : "\r\n";
}

/** Opens a text field with the value, or for a new key if there is none. */
export async function edit(key: Key | null, changed: (key: Key) => void): Promise<void> {
  let text = "";
  let seen = 0;
  if (key !== null) {
    const body = { key: toBase64(key), revision: 0, format: "text", extent: { whole: true } };
    const now = await ask<Stored>("/api/value", body);
    if (!now?.view.is_exact) return notify("This key has changed since you looked at it. Open it again.");
    text = now.view.text;
    seen = now.mod_revision;
  }
  const ends = lineEnds(text);
  if (!ends) return notify("This value has several kinds of line ends, which a text field would change.");
  const dialog = element("dialog", {
    class: "change",
    "aria-label": key === null ? "New key" : "Edit",
    onclose: () => dialog.remove(),
  });
  const name = element("input", { type: "text", required: true, spellcheck: "false", autocomplete: "off" });
  const field = element("textarea", { rows: 16, spellcheck: "false", "aria-label": "Value" });
  field.value = text;
  const review = () => {
    const target = key ?? parse(name.value);
    if (target === "") return name.focus();
    const written = ends === "\n" ? field.value : field.value.replaceAll("\n", ends);
    const title = key === null ? "Create this key?" : "Write this value?";
    const done = () => {
      dialog.close();
      changed(target);
    };
    void confirm(target, seen, { text: written }, title, done);
  };
  dialog.append(
    element("h2", {}, key === null ? "New key" : element("code", {}, ...path(show(key)))),
    ...(key === null ? [element("label", {}, "Key ", name)] : []),
    field,
    element(
      "div",
      { class: "bar end" },
      button("Cancel", () => dialog.close()),
      button("Review…", review, { class: "main" }),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
}
