const CHARACTER = /[\x20-\x7e]|[\xc2-\xdf][\x80-\xbf]|\xe0[\xa0-\xbf][\x80-\xbf]|[\xe1-\xec\xee\xef][\x80-\xbf]{2}|\xed[\x80-\x9f][\x80-\xbf]|\xf0[\x90-\xbf][\x80-\xbf]{2}|[\xf1-\xf3][\x80-\xbf]{3}|\xf4[\x80-\x8f][\x80-\xbf]{2}|[\0-\xff]/g;
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}\ufffd]/u;
const PLAIN = /^[ -[\]-~]*$/;
const ESCAPE = /\\x([0-9a-f]{2})/gi;
export const fromBase64 = (text) => atob(text);
export const toBase64 = (key) => btoa(key);
function bytesOf(key) {
    return Uint8Array.from(key, (char) => char.charCodeAt(0));
}
export function show(key) {
    if (PLAIN.test(key) && !key.endsWith(" "))
        return key;
    const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
    return key.replace(CHARACTER, (character, offset) => {
        const text = decoder.decode(bytesOf(character));
        const isLikeEscape = character === "\\" && /^\\x[0-9a-f]{2}/i.test(key.slice(offset, offset + 4));
        const isLastSpace = character === " " && offset === key.length - 1;
        return isLikeEscape || isLastSpace || INVISIBLE.test(text) ? escaped(character) : text;
    });
}
function escaped(bytes) {
    return Array.from(bytes, (byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`).join("");
}
export const utf8 = (text) => String.fromCharCode(...new TextEncoder().encode(text));
export function parse(text) {
    let key = "";
    let end = 0;
    for (const match of text.matchAll(ESCAPE)) {
        key += utf8(text.slice(end, match.index)) + String.fromCharCode(Number.parseInt(match[1] ?? "", 16));
        end = match.index + match[0].length;
    }
    return key + utf8(text.slice(end));
}
export const number = (value) => String(value).replace(/\B(?=(\d{3})+$)/g, ",");
export const counted = (count, word) => `${number(count)} ${word}${count === 1 ? "" : "s"}`;
export function size(bytes) {
    const units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = 0;
    let value = bytes;
    while (value >= 1024 && unit < units.length - 1) {
        value /= 1024;
        unit += 1;
    }
    return `${unit === 0 || value >= 100 ? Math.round(value) : value.toFixed(1)} ${units[unit]}`;
}
export function duration(seconds) {
    if (seconds < 90)
        return `${seconds} s`;
    if (seconds < 5400)
        return `${Math.round(seconds / 60)} min`;
    if (seconds < 129600)
        return `${Math.round(seconds / 3600)} h`;
    return `${Math.round(seconds / 86400)} days`;
}
export function clockTime(instant) {
    const digits = { hour: "2-digit", minute: "2-digit", second: "2-digit" };
    return new Date(instant).toLocaleTimeString("sv", { ...digits, timeZoneName: "short" });
}
export function time(instant) {
    return `${new Date(instant).toLocaleDateString("sv")} ${clockTime(instant)}`;
}
export function query(prefix, separator) {
    const query = new URLSearchParams();
    if (prefix !== "")
        query.set("prefix", toBase64(prefix));
    if (separator !== "/")
        query.set("separator", show(separator));
    return query;
}
