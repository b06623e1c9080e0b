// Formatting of numbers, and conversion between bytes and text.

const NONE = "–";

export const count = (number) => (number == null ? NONE : Math.round(number).toLocaleString("en"));

export const milliseconds = (ms) => (ms == null ? NONE : ms < 100 ? ms.toFixed(1) : count(ms));

export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/** Compares texts so that n2 comes before n10. */
export const naturalOrder = new Intl.Collator("en", { numeric: true }).compare;

function scaled(number, units) {
  const [size, unit] = units.findLast(([size]) => number >= size) ?? units[0];
  return `${Number((number / size).toFixed(number < 10 * size ? 1 : 0))} ${unit}`;
}

export const size = (bytes) =>
  bytes == null ? NONE : scaled(bytes, ["B", "KiB", "MiB", "GiB", "TiB"].map((unit, power) => [1024 ** power, unit]));

export const duration = (ms) => scaled(ms, [[1, "ms"], [1e3, "s"], [6e4, "min"], [36e5, "h"], [864e5, "d"]]);

export const fromText = (text) => new TextEncoder().encode(text);

export const fromBase64 = (text) => Uint8Array.from(atob(text), (character) => character.charCodeAt(0));

export const toBase64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));

/** The API sends bytes as a string if they are valid UTF-8, and otherwise as {b64}. */
export const fromJson = (data) => (typeof data === "string" ? fromText(data) : fromBase64(data.b64));

/** Returns the bytes as text, or null if they are not UTF-8. */
export function toText(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return null;
  }
}

const hex = (byte) => byte.toString(16).padStart(2, "0");

const escaped = (bytes, isPlain, mark) =>
  Array.from(bytes, (byte) => (isPlain.test(String.fromCharCode(byte)) ? String.fromCharCode(byte) : mark + hex(byte))).join("");

export const percentEncoded = (bytes) => escaped(bytes, /\w/, "%");

const codePoint = (character) => `\\u{${hex(character.codePointAt(0))}}`;

/** Returns bytes as text in which invisible characters are escaped. Only values keep their line breaks and tabs. */
export function readable(bytes, { keepLines = false } = {}) {
  const escape = (character) => (keepLines && "\n\t".includes(character) ? character : codePoint(character));
  return toText(bytes)?.replace(/[\p{Cc}\p{Bidi_Control}\u200b\ufeff]/gu, escape) ?? escaped(bytes, /[ -~]/, "\\x");
}

/** Returns a key as text. Spaces at its end, and those that only look like an ordinary space, are escaped too. */
export const keyText = (key) => readable(key).replace(/[^\S ]| (?= *$)/g, codePoint);

/** Returns the label of a key. `decoded` holds the prefix and the parts if the key belongs to a collection. */
export const keyLabel = (key, decoded) => keyText(decoded ? fromText(decoded.filter(Boolean).join(" ")) : key);
