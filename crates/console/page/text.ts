// Keys are bytes. Here they are strings with one character for each byte, so that prefixes are easy to compare.
// Requests and answers have them in base64.

export type Key = string;

/** One character in UTF-8. */
const CHARACTER =
  /[\x20-\x7e]|[\xc2-\xdf][\x80-\xbf]|\xe0[\xa0-\xbf][\x80-\xbf]|[\xe1-\xec\xee\xef][\x80-\xbf]{2}|\xed[\x80-\x9f][\x80-\xbf]|\xf0[\x90-\xbf][\x80-\xbf]{2}|[\xf1-\xf3][\x80-\xbf]{3}|\xf4[\x80-\x8f][\x80-\xbf]{2}|[\0-\xff]/g;
/** Characters that nobody would see, or that would change the order of others. */
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\ufffd]/u;
/** ASCII without a backslash. */
const PLAIN = /^[ -[\]-~]*$/;
const ESCAPE = /\\x([0-9a-f]{2})/gi;

export const fromBase64 = (text: string): Key => atob(text);
export const toBase64 = (key: Key): string => btoa(key);

function bytesOf(key: Key): Uint8Array {
  return Uint8Array.from(key, (char) => char.charCodeAt(0));
}

/** A key as a person reads it. Bytes that are no text have the form \x00. */
export function show(key: Key): string {
  if (PLAIN.test(key) && !key.endsWith(" ")) return key;
  const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
  return key.replace(CHARACTER, (character, offset: number) => {
    const text = decoder.decode(bytesOf(character));
    // A key may have the text \x41 in it, which `parse` would read as one byte.
    const isLikeEscape = character === "\\" && /^\\x[0-9a-f]{2}/i.test(key.slice(offset, offset + 4));
    const isLastSpace = character === " " && offset === key.length - 1;
    return isLikeEscape || isLastSpace || INVISIBLE.test(text) ? escaped(character) : text;
  });
}

function escaped(bytes: Key): string {
  return Array.from(bytes, (byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`).join("");
}

/** The bytes of a text, as it is written. */
export const utf8 = (text: string): Key => String.fromCharCode(...new TextEncoder().encode(text));

/** The key that a person has typed, in the notation of `show`. */
export function parse(text: string): Key {
  let key = "";
  let end = 0;
  for (const match of text.matchAll(ESCAPE)) {
    key += utf8(text.slice(end, match.index)) + String.fromCharCode(Number.parseInt(match[1] ?? "", 16));
    end = match.index + match[0].length;
  }
  return key + utf8(text.slice(end));
}

export const number = (value: number): string => String(value).replace(/\B(?=(\d{3})+$)/g, ",");

export const counted = (count: number, word: string): string => `${number(count)} ${word}${count === 1 ? "" : "s"}`;

export function size(bytes: number): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  let value = bytes;
  while (value >= 1024 && unit < units.length - 1) {
    value /= 1024;
    unit += 1;
  }
  return `${unit === 0 || value >= 100 ? Math.round(value) : value.toFixed(1)} ${units[unit]}`;
}

/** Seconds as a person says them. */
export function duration(seconds: number): string {
  if (seconds < 90) return `${seconds} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 129600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

/** The time of day, in the time zone of the reader. Without these options, the hours before 10 have one digit. */
export function clockTime(instant: string | number): string {
  const digits = { hour: "2-digit", minute: "2-digit", second: "2-digit" } as const;
  return new Date(instant).toLocaleTimeString("sv", { ...digits, timeZoneName: "short" });
}

/** A time in RFC 3339 or in milliseconds, in the time zone of the reader. */
export function time(instant: string | number): string {
  return `${new Date(instant).toLocaleDateString("sv")} ${clockTime(instant)}`;
}

/** The part of an address behind "?". */
export function query(prefix: Key, separator: Key): URLSearchParams {
  const query = new URLSearchParams();
  if (prefix !== "") query.set("prefix", toBase64(prefix));
  if (separator !== "/") query.set("separator", show(separator));
  return query;
}
