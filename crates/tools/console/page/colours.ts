// Syntax highlighting for JSON and YAML. It only wraps tokens in spans, so a parsing mistake cannot alter the text.

import { element } from "./element.js";

/** Longer text is not highlighted, because every token needs its own element. */
const LENGTH_MAX = 100_000;
/** Matches a string, a number or a keyword. A string that is followed by a colon is a property name. */
const JSON_TOKEN = /("[^"\\\n]*(?:\\.[^"\\\n]*)*")(\s*:)?|-?\d[\d.eE+-]*|true|false|null/g;
/** Captures the indentation, the key with its colon, and the rest of the line. */
const YAML_LINE = /^([ -]*)((?:"[^"]*"|[^\s"#][^:]*(?::[^\s:][^:]*)*):(?= |$))?(.*)$/s;
const YAML_LITERAL = /^ *(-?[\d.]+(e[+-]?\d+)?|true|false|null|~|\{\}|\[\])\s*$/;
const YAML_BLOCK = /^ *[|>][\d+-]*\s*$/;
/** A longer YAML line is highlighted as a single string. */
const LINE_MAX = 1000;

type Part = Node | string;
const part = (kind: string, text: string): Part => (text ? element("span", { class: `syntax-${kind}` }, text) : "");

function highlightJson(text: string): Part[] {
  const parts: Part[] = [];
  let end = 0;
  for (const match of text.matchAll(JSON_TOKEN)) {
    const [token, string, colon] = match;
    parts.push(text.slice(end, match.index), part(colon ? "name" : string ? "string" : "literal", token));
    end = match.index + token.length;
  }
  return [...parts, text.slice(end)];
}

function highlightYaml(text: string): Part[] {
  /** Lines that are indented further than this belong to a block scalar. */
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
  const parts =
    syntax === null || text.length > LENGTH_MAX
      ? [text]
      : syntax === "json"
        ? highlightJson(text)
        : highlightYaml(text);
  for (const item of parts) if (item !== "") fragment.append(item);
  return fragment;
}
