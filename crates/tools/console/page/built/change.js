import { hasStatus, post, retrying, UNAVAILABLE } from "./api.js";
import { loading } from "./clock.js";
import { differenceOf } from "./difference.js";
import { button, element, notify, path, problem, quiet } from "./element.js";
import { number, parse, show, toBase64 } from "./text.js";
export async function confirmation({ title, action, refusal = "Cancel", isRisky, preview, act, }) {
    const closed = new AbortController();
    const dialog = element("dialog", { class: "change", "aria-labelledby": "change-title" });
    const ended = new Promise((resolve) => dialog.addEventListener("close", resolve));
    const content = element("div", { class: "preview" });
    const message = element("div", {}, loading());
    const report = (text) => message.replaceChildren(quiet(text));
    const fail = (error) => message.replaceChildren(problem(error));
    const prepare = (...notes) => retrying(() => preview(report, closed.signal), fail, closed.signal).then((parts) => {
        content.replaceChildren(...parts);
        message.replaceChildren(...notes);
        submit.disabled = false;
    }, fail);
    const write = async () => {
        submit.disabled = true;
        try {
            await act(report, closed.signal);
            dialog.close();
        }
        catch (error) {
            if (!dialog.open)
                throw error;
            fail(error);
            if (hasStatus(error, UNAVAILABLE))
                await prepare(quiet("The cluster is available again. Confirm once more."));
            else
                submit.disabled = false;
        }
    };
    const submit = button(action, () => void write(), { class: isRisky ? "risky" : "main", disabled: true });
    const cancel = button(refusal, () => dialog.close(), { autofocus: true });
    dialog.append(element("h2", { id: "change-title" }, title), content, message, element("div", { class: "bar end" }, cancel, submit));
    document.body.append(dialog);
    dialog.showModal();
    void prepare();
    await ended;
    closed.abort();
    dialog.remove();
}
function confirm(key, seen, to, title, changed) {
    const change = { key: toBase64(key), seen, to };
    const read = (masked) => post("/api/preview", { ...change, masked });
    const preview = async () => {
        const diff = await read(!(typeof to === "object" && "text" in to));
        const name = element("p", {}, element("code", {}, ...path(show(key))));
        return [name, differenceOf(diff, () => read(false)), ...(diff.warning ? [problem(diff.warning)] : [])];
    };
    const act = async () => {
        const response = await post("/api/change", change);
        notify(`Written as revision ${number(response.revision)}`);
        changed();
    };
    const isRisky = to === "deleted";
    return confirmation({ title, action: isRisky ? "Delete" : "Write", isRisky, preview, act });
}
export async function remove(key, seen, changed) {
    await confirm(key, seen, "deleted", "Delete this key?", changed);
}
export async function restore(key, revision, readableAt, changed) {
    const current = await post("/api/value", { key: toBase64(key) });
    const title = `Restore revision ${number(revision)}?`;
    await confirm(key, current?.mod_revision ?? 0, { revision: readableAt }, title, changed);
}
function lineEnding(text) {
    if (!text.includes("\r"))
        return "\n";
    return /\r(?!\n)|(?<!\r)\n/.test(text) ? undefined : "\r\n";
}
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\}|\[\]|\S/g;
const INDENTED_MAX = 256 * 1024;
const DEPTH_MAX = 40;
function compact(text) {
    try {
        JSON.parse(text);
    }
    catch {
        return undefined;
    }
    return text.match(JSON_TOKEN)?.join("");
}
function indented(json) {
    let depth = 0;
    const line = (step) => {
        depth += step;
        return `\n${"  ".repeat(Math.min(depth, DEPTH_MAX))}`;
    };
    return json.replace(JSON_TOKEN, (token) => {
        if (token === "{" || token === "[")
            return token + line(1);
        if (token === "}" || token === "]")
            return line(-1) + token;
        return token === "," ? token + line(0) : token === ":" ? ": " : token;
    });
}
function guardDraft(editor, isChanged) {
    const act = async () => editor.close();
    const close = () => {
        if (!isChanged())
            return editor.close();
        const preview = async () => [element("p", {}, "What you have typed has not been written.")];
        const labels = { title: "Discard your changes?", action: "Discard", refusal: "Keep editing" };
        void confirmation({ ...labels, isRisky: true, preview, act });
    };
    editor.setAttribute("closedby", "none");
    editor.addEventListener("keydown", (event) => {
        if (event.key !== "Escape" || event.isComposing)
            return;
        event.preventDefault();
        close();
    });
    const warn = (event) => isChanged() && event.preventDefault();
    addEventListener("beforeunload", warn);
    editor.addEventListener("close", () => removeEventListener("beforeunload", warn));
    return close;
}
export async function edit(key, changed) {
    let text = "";
    let seen = 0;
    if (key !== null) {
        const body = { key: toBase64(key), revision: 0, format: "text", extent: { whole: true } };
        const current = await post("/api/value", body);
        if (!current?.view.is_exact)
            return notify("This key has changed since it was loaded. Open it again.");
        text = current.view.text;
        seen = current.mod_revision;
    }
    const lineEnd = lineEnding(text);
    if (!lineEnd)
        return notify("This value has mixed line endings, which the editor would not preserve.");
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
        if (target === "")
            return name.focus();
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
    dialog.append(element("h2", {}, key === null ? "New key" : element("code", {}, ...path(show(key)))), ...(key === null ? [element("label", {}, "Key ", name)] : []), field, ...(isCompact ? [quiet("This JSON is stored on one line, and will be saved on one line.")] : []), element("div", { class: "bar end" }, button("Cancel", close), button("Review…", () => void review(), { class: "main" })));
    document.body.append(dialog);
    dialog.showModal();
}
