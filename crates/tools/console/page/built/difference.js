import { button, element, quiet } from "./element.js";
import { counted } from "./text.js";
const CLASSES = { "+": "added", "-": "removed", "@": "left-out", " ": "same" };
const INVISIBLE = /(?!\t|\u200c|\u200d)[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
function codeOf(character) {
    return `<U+${character.codePointAt(0)?.toString(16).toUpperCase().padStart(4, "0")}>`;
}
export function differenceOf(difference, unmasked) {
    if (!difference.is_masked)
        return linesOf(difference);
    const reveal = async () => {
        const shown = linesOf(await unmasked());
        container.replaceWith(shown);
        shown.focus();
    };
    const note = quiet("The data of this Secret is hidden, and so are its changes.");
    const bar = element("div", { class: "bar" }, note, button("Show the secret", () => void reveal()));
    const container = element("div", { class: "masked" }, difference.lines.length > 0 && linesOf(difference), bar);
    return container;
}
function linesOf({ lines, is_cut, has_other_end }) {
    const spans = lines.map(({ mark, text }) => {
        const shown = mark === "@" ? counted(Number(text), "unchanged line") : `${mark} ${text.replace(INVISIBLE, codeOf)}`;
        return element("span", { class: CLASSES[mark] }, `${shown}\n`);
    });
    const note = (text) => spans.push(element("span", { class: "left-out" }, `${text}\n`));
    if (has_other_end)
        note("only one of the values ends with a line break");
    if (is_cut)
        note("there are more differences, which are not shown");
    if (spans.length === 0)
        return element("p", { class: "quiet" }, "The value is empty, or unchanged.");
    return element("pre", { class: "difference", tabindex: 0, role: "group", "aria-label": "Difference" }, ...spans);
}
