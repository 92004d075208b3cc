// Formatting of numbers, units and timestamps.

import { h } from "./dom.js";

export const NONE = "–";
const SPACE = "\u00a0";

const isMissing = (value) => value === null || value === undefined || !Number.isFinite(value);

export function count(value) {
  return isMissing(value) ? NONE : value.toLocaleString("en", { maximumFractionDigits: 1 });
}

/** Format a ratio as a percentage: 0.25 becomes 25%. */
export function percent(ratio, sign = false) {
  if (isMissing(ratio)) return NONE;
  const rounded = Math.round(100 * ratio);
  return `${sign && rounded > 0 ? "+" : ""}${rounded.toLocaleString("en")}%`;
}

export function interval(low, high) {
  return isMissing(low) || isMissing(high) ? NONE : `${percent(low)} to ${percent(high)}`;
}

export function cores(value) {
  return isMissing(value) ? NONE : value.toLocaleString("en", { maximumFractionDigits: 2 });
}

const SIZES = ["B", "KiB", "MiB", "GiB", "TiB"];

export function bytes(value) {
  if (isMissing(value)) return NONE;
  let power = 0;
  while (Math.abs(value) >= 1024 && power < SIZES.length - 1) {
    value /= 1024;
    power += 1;
  }
  return `${value.toLocaleString("en", { maximumFractionDigits: 1 })}${SPACE}${SIZES[power]}`;
}

export function milliseconds(value) {
  if (isMissing(value)) return NONE;
  if (value >= 10_000) return `${(value / 1000).toLocaleString("en", { maximumFractionDigits: 1 })}${SPACE}s`;
  return `${value.toLocaleString("en", { maximumSignificantDigits: 3, useGrouping: false })}${SPACE}ms`;
}

/** Format a duration in seconds, using at most two units. */
export function duration(seconds) {
  if (isMissing(seconds)) return NONE;
  const rounded = Math.max(0, Math.round(seconds));
  if (rounded < 120) return `${rounded}${SPACE}s`;
  const minutes = Math.floor(rounded / 60);
  if (minutes < 120) return `${minutes}${SPACE}min`;
  const hours = Math.floor(minutes / 60);
  if (hours < 48) return `${hours}${SPACE}h ${minutes % 60}${SPACE}min`;
  return `${Math.floor(hours / 24)}${SPACE}d`;
}

const twoDigits = (value) => String(value).padStart(2, "0");

/** Create a <time> element that shows local time, with UTC as its tooltip. */
export function time(iso) {
  if (!iso) return NONE;
  const at = new Date(iso);
  if (Number.isNaN(at.getTime())) return iso;
  const date = `${at.getFullYear()}-${twoDigits(at.getMonth() + 1)}-${twoDigits(at.getDate())}`;
  const clock = `${twoDigits(at.getHours())}:${twoDigits(at.getMinutes())}:${twoDigits(at.getSeconds())}`;
  const utc = at.toISOString();
  return h("time", { datetime: iso, title: `${utc.slice(0, 10)} ${utc.slice(11, 19)} UTC` }, `${date} ${clock}`);
}

/** Describe the time zone that the page uses. */
export function timeZoneNote() {
  const minutes = -new Date().getTimezoneOffset();
  const name = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const size = Math.abs(minutes);
  const offset = `${minutes < 0 ? "−" : "+"}${twoDigits(Math.floor(size / 60))}:${twoDigits(size % 60)}`;
  return `Times are shown in ${name} (UTC${offset}). Hover over a time to see it in UTC.`;
}

/** Add a full stop if needed. The first letter is not capitalised, because it may belong to a name. */
export const sentence = (message) => (/[.!?]$/.test(message) ? message : `${message}.`);
