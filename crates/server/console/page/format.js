// Turns numbers, times and bytes into text for people.

/** Control characters, and those that are invisible or change the writing direction. */
const HIDDEN = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
/** @type {Record<string, string>} */
const ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };
const INDENTS_MAX = 12;
const [encoder, decoder] = [new TextEncoder(), new TextDecoder("utf-8", { fatal: true, ignoreBOM: true })];

/** @param {number} byte */
const hex = (byte) => `\\x${byte.toString(16).padStart(2, "0")}`;

/** @param {string} text */
export function visible(text) {
  return text.replace(HIDDEN, (found) => ESCAPES[found] ?? Array.from(encoder.encode(found), hex).join(""));
}

/**
 * The text of a key or a value. A byte that is not UTF-8 becomes `\xNN`.
 * @param {string} base64
 */
export function fromBase64(base64) {
  // Each match is one well-formed character beyond ASCII, or else one stray byte.
  const wide = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[\x80-\xff]/g;
  return atob(base64).replace(wide, (found) => {
    if (found.length === 1) return hex(found.charCodeAt(0));
    const bytes = Uint8Array.from(found, (character) => character.charCodeAt(0));
    try {
      return decoder.decode(bytes);
    } catch {
      return Array.from(bytes, hex).join("");
    }
  });
}

/**
 * Also doubles each backslash, so that no two keys look the same, and each works as a prefix.
 * @param {string} base64
 */
export const keyText = (base64) => fromBase64(btoa(atob(base64).replaceAll("\\", "\\\\")));

/**
 * The bytes that a user means by `text`, in which `\xNN`, `\n`, `\r`, `\t` and `\\` are escapes.
 * @param {string} text
 */
export function toBase64(text) {
  const raw = Array.from(encoder.encode(text), (byte) => String.fromCharCode(byte)).join("");
  /** @param {string} escape */
  const meant = (escape) => {
    if (escape[1] === "x") return String.fromCharCode(parseInt(escape.slice(2), 16));
    return Object.keys(ESCAPES).find((character) => ESCAPES[character] === escape) ?? "\\";
  };
  return btoa(raw.replace(/\\(x[0-9a-fA-F]{2}|[nrt\\])/g, meant));
}

/**
 * Indents a JSON object or array; `undefined` for other text. Only white space changes, so long numbers keep their digits.
 * @param {string} text
 */
export function indentedJson(text) {
  try {
    if (!(JSON.parse(text) instanceof Object)) return undefined;
  } catch {
    return undefined;
  }

  let depth = 0;
  /** @param {number} step */
  const lineBreak = (step) => `\n${"  ".repeat(Math.min((depth += step), INDENTS_MAX))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|[[{]\s*[\]}]|[[\]{},:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + lineBreak(1);
    if (token === "}" || token === "]") return lineBreak(-1) + token;
    if (token === ",") return token + lineBreak(0);
    return token === ":" ? ": " : token.trim();
  });
}

/** @type {(text: string, length: number) => string} */
export const cut = (text, length) => (text.length > length ? `${text.slice(0, length)}…` : text);

/** @param {number} value */
export const number = (value) => value.toLocaleString("en-US");

/** @param {number} value */
export const rounded = (value) => number(Number(value.toPrecision(value < 1000 ? 3 : 4)));

/** @type {(value: number, noun: string) => string} */
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number} value */
export function bytes(value) {
  const power = Math.min(4, Math.max(0, Math.floor(Math.log2(value) / 10)));
  return `${rounded(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @type {(amount: DataAmount | undefined, field: "keys" | "bytes" | "history_bytes") => string} */
export function amountText(amount, field) {
  if (!amount) return "–";
  const value = amount.estimated ? Number(amount[field].toPrecision(3)) : amount[field];
  return (amount.estimated ? "~" : "") + (field === "keys" ? number(value) : bytes(value));
}

/** @param {number | null} ms */
export function duration(ms) {
  if (ms === null) return "–";
  if (ms < 1000) return `${rounded(ms)} ms`;
  if (ms < 10_000) return `${number(Math.round(ms / 100) / 10)} s`;
  if (ms < 120_000) return `${Math.round(ms / 1000)} s`;
  if (ms < 7_200_000) return `${Math.round(ms / 60_000)} min`;
  return ms < 172_800_000 ? `${Math.round(ms / 3_600_000)} h` : `${Math.round(ms / 86_400_000)} days`;
}

/**
 * The milliseconds since `at`. If the clock was set back, an earlier moment lies in the future, and must not count as recent.
 * @param {number} at
 */
export const since = (at) => Math.abs(Date.now() - at);

/** @param {number} value */
const two = (value) => String(value).padStart(2, "0");

/** @param {Date} date */
export const clock = (date) => [date.getHours(), date.getMinutes(), date.getSeconds()].map(two).join(":");

/**
 * In the time zone of the browser, with the date unless it is today.
 * @param {Time | number} value
 */
export function time(value) {
  if (value === null) return "–";
  const date = new Date(value);
  if (date.toDateString() === new Date().toDateString()) return clock(date);
  return `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())} ${clock(date)}`;
}

/** @param {number} value */
export function lsn(value) {
  const [high, low] = [Math.floor(value / 2 ** 32), value % 2 ** 32];
  return `${high.toString(16)}/${low.toString(16).padStart(8, "0")}`.toUpperCase();
}

/** @param {Position | null} at */
export const position = (at) => (at ? `${lsn(at.lsn)}@${at.timeline}` : "–");

/** @param {string} word The value of an enum. */
export const words = (word) => word.replaceAll("_", " ");

/** @type {(names: string[], shownMax?: number) => string} */
export function list(names, shownMax = 5) {
  const more = names.length - shownMax;
  return more > 1 ? `${names.slice(0, shownMax).join(", ")} and ${more} more` : names.join(", ");
}

/** @type {(one: { name: string }, other: { name: string }) => number} */
export const byName = (one, other) => one.name.localeCompare(other.name, "en", { numeric: true });
