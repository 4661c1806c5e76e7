// The lines in which two values differ.

import { button, element, problem, quiet } from "./element.js";

import { counted } from "./text.js";

export interface Difference {
  lines: { mark: string; text: string }[];
  is_cut: boolean;
  has_other_end: boolean;
  is_masked: boolean;
}

const CLASSES: Record<string, string> = { "+": "added", "-": "removed", "@": "left-out", " ": "same" };
/** Characters that nobody would see, or that would change the order of others. Many scripts need the two joiners. */
const INVISIBLE = /(?!\t|\u200c|\u200d)[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

function codeOf(character: string): string {
  return `<U+${character.codePointAt(0)?.toString(16).toUpperCase().padStart(4, "0")}>`;
}

/** The data of a Secret is hidden until a click. `unmasked` reads the difference with it. */
export function differenceOf(difference: Difference, unmasked: () => Promise<Difference>): HTMLElement {
  if (!difference.is_masked) return linesOf(difference);
  const reveal = async () => {
    const shown = await unmasked().then(linesOf, problem);
    container.replaceWith(shown);
    shown.focus();
  };
  const note = quiet("The data of this Secret is hidden, and so are its changes.");
  const bar = element(
    "div",
    { class: "bar" },
    note,
    button("Show the secret", () => void reveal()),
  );
  const container = element("div", { class: "masked" }, difference.lines.length > 0 && linesOf(difference), bar);
  return container;
}

/** Marks are texts, so that nobody needs to see the colours. */
function linesOf({ lines, is_cut, has_other_end }: Difference): HTMLElement {
  const spans = lines.map(({ mark, text }) => {
    const shown = mark === "@" ? counted(Number(text), "equal line") : `${mark} ${text.replace(INVISIBLE, codeOf)}`;
    return element("span", { class: CLASSES[mark] }, `${shown}\n`);
  });
  const note = (text: string) => spans.push(element("span", { class: "left-out" }, `${text}\n`));
  if (has_other_end) note("only one of the values ends with a line break");
  if (is_cut) note("there are more differences, which are not shown");
  if (spans.length === 0) return element("p", { class: "quiet" }, "The value is empty, or unchanged.");
  return element("pre", { class: "difference", tabindex: 0, role: "group", "aria-label": "Difference" }, ...spans);
}
