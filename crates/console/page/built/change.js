import { ask } from "./api.js";
import { differenceOf } from "./difference.js";
import { button, element, notify, path, problem } from "./element.js";
import { number, parse, show, toBase64 } from "./text.js";
async function confirm(key, seen, to, title, changed) {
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
            const answer = await ask("/api/change", change);
            dialog.close();
            notify(`Written as revision ${number(answer.revision)}`);
            changed();
        }
        catch (error) {
            message.replaceChildren(problem(error));
        }
    };
    const go = button(to === "deleted" ? "Delete" : "Write", () => void write(), {
        class: to === "deleted" ? "risky" : "main",
        disabled: true,
    });
    const cancel = button("Cancel", () => dialog.close(), { autofocus: true });
    dialog.append(element("h2", { id: "change-title" }, title), element("p", {}, element("code", {}, ...path(show(key)))), preview, message, element("div", { class: "bar end" }, cancel, go));
    document.body.append(dialog);
    dialog.showModal();
    try {
        preview.replaceWith(differenceOf(await ask("/api/preview", change)));
        go.disabled = false;
    }
    catch (error) {
        preview.replaceWith(problem(error));
    }
}
export async function remove(key, seen, changed) {
    await confirm(key, seen, "deleted", "Delete this key?", changed);
}
export async function restore(key, revision, readableAt, changed) {
    const now = await ask("/api/value", { key: toBase64(key) });
    const title = `Return to revision ${number(revision)}?`;
    await confirm(key, now?.mod_revision ?? 0, { revision: readableAt }, title, changed);
}
function lineEnds(text) {
    if (!text.includes("\r"))
        return "\n";
    return /\r(?!\n)|(?<!\r)\n/.test(text) ? undefined : "\r\n";
}
export async function edit(key, changed) {
    let text = "";
    let seen = 0;
    if (key !== null) {
        const body = { key: toBase64(key), revision: 0, format: "text", extent: { whole: true } };
        const now = await ask("/api/value", body);
        if (!now?.view.is_exact)
            return notify("This key has changed since you looked at it. Open it again.");
        text = now.view.text;
        seen = now.mod_revision;
    }
    const ends = lineEnds(text);
    if (!ends)
        return notify("This value has several kinds of line ends, which a text field would change.");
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
        if (target === "")
            return name.focus();
        const written = ends === "\n" ? field.value : field.value.replaceAll("\n", ends);
        const title = key === null ? "Create this key?" : "Write this value?";
        const done = () => {
            dialog.close();
            changed(target);
        };
        void confirm(target, seen, { text: written }, title, done);
    };
    dialog.append(element("h2", {}, key === null ? "New key" : element("code", {}, ...path(show(key)))), ...(key === null ? [element("label", {}, "Key ", name)] : []), field, element("div", { class: "bar end" }, button("Cancel", () => dialog.close()), button("Review…", review, { class: "main" })));
    document.body.append(dialog);
    dialog.showModal();
}
