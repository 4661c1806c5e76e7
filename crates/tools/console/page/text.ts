// Formatting and parsing of keys, numbers and times. A key is a byte string, represented here with one character per
// byte so that prefixes are easy to compare. Requests and responses encode keys in base64.

export type Key = string;

/** Matches one UTF-8 sequence, or else a single byte. */
const CHARACTER =
  /[\x20-\x7e]|[\xc2-\xdf][\x80-\xbf]|\xe0[\xa0-\xbf][\x80-\xbf]|[\xe1-\xec\xee\xef][\x80-\xbf]{2}|\xed[\x80-\x9f][\x80-\xbf]|\xf0[\x90-\xbf][\x80-\xbf]{2}|[\xf1-\xf3][\x80-\xbf]{3}|\xf4[\x80-\x8f][\x80-\xbf]{2}|[\0-\xff]/g;
/** Matches invisible characters, and those that reorder the surrounding text. */
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\ufffd]/u;
/** Matches printable ASCII that contains no backslash. */
const PLAIN = /^[ -[\]-~]*$/;
const ESCAPE = /\\x([0-9a-f]{2})/gi;

export const fromBase64 = (text: string): Key => atob(text);
export const toBase64 = (key: Key): string => btoa(key);

function bytesOf(key: Key): Uint8Array {
  return Uint8Array.from(key, (char) => char.charCodeAt(0));
}

/** Formats a key for display. Unprintable bytes are escaped as \xNN. */
export function show(key: Key): string {
  if (PLAIN.test(key) && !key.endsWith(" ")) return key;
  const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
  return key.replace(CHARACTER, (character, offset: number) => {
    const text = decoder.decode(bytesOf(character));
    // Escape the backslash of a literal \x41 in the key, which `parse` would otherwise read as one byte.
    const isLikeEscape = character === "\\" && /^\\x[0-9a-f]{2}/i.test(key.slice(offset, offset + 4));
    const isLastSpace = character === " " && offset === key.length - 1;
    return isLikeEscape || isLastSpace || INVISIBLE.test(text) ? escaped(character) : text;
  });
}

function escaped(bytes: Key): string {
  return Array.from(bytes, (byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`).join("");
}

/** Encodes text as UTF-8, without interpreting escapes. */
export const utf8 = (text: string): Key => String.fromCharCode(...new TextEncoder().encode(text));

/** Parses a key that the user typed. This is the inverse of `show`. */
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

/** Formats a number of seconds in the most readable unit. */
export function duration(seconds: number): string {
  if (seconds < 90) return `${seconds} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 129600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

/** Formats the time of day in the browser's time zone. The options pad the hour to two digits. */
export function clockTime(instant: string | number): string {
  const digits = { hour: "2-digit", minute: "2-digit", second: "2-digit" } as const;
  return new Date(instant).toLocaleTimeString("sv", { ...digits, timeZoneName: "short" });
}

/** Formats an RFC 3339 string or Unix milliseconds as a date and time in the browser's time zone. */
export function time(instant: string | number): string {
  return `${new Date(instant).toLocaleDateString("sv")} ${clockTime(instant)}`;
}

/** Builds the query string for a prefix and a separator. */
export function query(prefix: Key, separator: Key): URLSearchParams {
  const query = new URLSearchParams();
  if (prefix !== "") query.set("prefix", toBase64(prefix));
  if (separator !== "/") query.set("separator", show(separator));
  return query;
}
