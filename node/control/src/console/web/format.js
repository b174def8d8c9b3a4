// Formats numbers, rates and times.

export const NONE = "–";

/** @param {number} value */
export const count = (value) => value.toLocaleString("en-US");

/** @param {number} value @param {string} noun */
export const counted = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;

/** @param {number[]} values */
export const sum = (values) => values.reduce((a, b) => a + b, 0);

/** @param {string} text */
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/**
 * Formats with three digits and a decimal prefix.
 * @param {number} value
 * @param {string} unit
 */
function scaled(value, unit) {
  let step = 0;
  for (; value >= 999.5 && step < 5; step += 1) value /= 1000;
  return `${Number(value.toPrecision(3))} ${["", "k", "M", "G", "T", "P"][step]}${unit}`;
}

/** @param {number} value */
export const bytes = (value) => scaled(value, "B");

/** @param {number} bitsPerSecond */
export const bitRate = (bitsPerSecond) => scaled(bitsPerSecond, "bit/s");

/** @param {number | null | undefined} bytesPerSecond */
export const traffic = (bytesPerSecond) => (typeof bytesPerSecond === "number" ? bitRate(8 * bytesPerSecond) : NONE);

/** @param {number} ms */
export const milliseconds = (ms) => `${ms < 10 ? Number(ms.toFixed(1)) : count(Math.round(ms))} ms`;

/** @param {number} seconds */
export function duration(seconds) {
  const whole = Math.max(0, Math.floor(seconds));
  const [minutes, hours, days] = [60, 3600, 86400].map((unit) => Math.floor(whole / unit));
  if (days) return `${days} d ${hours % 24} h`;
  if (hours) return `${hours} h ${minutes % 60} min`;
  return minutes ? `${minutes} min` : `${whole} s`;
}

const TIME = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const DAY = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });

/**
 * Formats the time of day, in the browser's time zone.
 * @param {number} ms
 */
export const clock = (ms) => TIME.format(ms);

/**
 * Like `clock`, with the date unless it is today.
 * @param {number} ms
 */
export const moment = (ms) =>
  new Date(ms).toDateString() === new Date().toDateString() ? clock(ms) : `${DAY.format(ms)} ${clock(ms)}`;

/** This locale has the order of ISO 8601. */
const DATE_TIME = new Intl.DateTimeFormat("sv-SE", { dateStyle: "short", timeStyle: "medium" });

/**
 * Formats a time of RFC 3339 as `2026-01-31 14:00:00`, in the browser's time zone.
 * @param {string} at
 */
export const dateTime = (at) => DATE_TIME.format(Date.parse(at));
