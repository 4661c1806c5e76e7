// Syntax colours for JSON and YAML. They only wrap parts of the text, so a mistake here changes no character.

import { element } from "./element.js";

/** A longer text has no colours, because each part is an element. */
const LENGTH_MAX = 100_000;
/** A string, which is a name if a colon follows; a number or a word. */
const JSON_PART = /("[^"\\\n]*(?:\\.[^"\\\n]*)*")(\s*:)?|-?\d[\d.eE+-]*|true|false|null/g;
/** The indent, a name with its colon, and the rest of a line. */
const YAML_LINE = /^([ -]*)((?:"[^"]*"|[^\s"#][^:]*(?::[^\s:][^:]*)*):(?= |$))?(.*)$/s;
const YAML_LITERAL = /^ *(-?[\d.]+(e[+-]?\d+)?|true|false|null|~|\{\}|\[\])\s*$/;
const YAML_BLOCK = /^ *[|>][\d+-]*\s*$/;
/** A longer line of YAML is one string. */
const LINE_MAX = 1000;

type Part = Node | string;
const part = (kind: string, text: string): Part => (text ? element("span", { class: `syntax-${kind}` }, text) : "");

function ofJson(text: string): Part[] {
  const parts: Part[] = [];
  let end = 0;
  for (const match of text.matchAll(JSON_PART)) {
    const [token, string, colon] = match;
    parts.push(text.slice(end, match.index), part(colon ? "name" : string ? "string" : "literal", token));
    end = match.index + token.length;
  }
  return [...parts, text.slice(end)];
}

function ofYaml(text: string): Part[] {
  /** Lines with a larger indent belong to a block of text. */
  let block = Number.POSITIVE_INFINITY;
  return text.split("\n").flatMap((line, at) => {
    const start = at === 0 ? "" : "\n";
    if (line.trim() === "" || line.search(/\S/) > block || line.length > LINE_MAX) return [start, part("string", line)];
    const [, indent = "", name = "", rest = ""] = YAML_LINE.exec(line) ?? ["", "", "", line];
    block = YAML_BLOCK.test(rest) ? (name ? indent.length : line.search(/\S/)) : Number.POSITIVE_INFINITY;
    const kind = rest.trimStart().startsWith("#") ? "comment" : YAML_LITERAL.test(rest) ? "literal" : "string";
    return [start + indent, part("name", name), part(kind, rest)];
  });
}

export function coloured(text: string, syntax: string | null): DocumentFragment {
  const fragment = document.createDocumentFragment();
  const parts = syntax === null || text.length > LENGTH_MAX ? [text] : syntax === "json" ? ofJson(text) : ofYaml(text);
  for (const item of parts) if (item !== "") fragment.append(item);
  return fragment;
}
