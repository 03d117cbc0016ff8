// Formats quantities. A missing value is shown as a dash.

export const number = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
export const isMissing = (value) => value === null || value === undefined;
export const plural = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

// Formats a duration. A duration of a minute or more is shown without seconds unless `exact` is set.
export function duration(ms, exact = false) {
  if (isMissing(ms)) return "–";
  const seconds = Math.floor(ms / 1000);
  const units = [["d", 86400], ["h", 3600], ["min", 60], ["s", 1]];
  const first = Math.max(0, units.findIndex(([, size]) => seconds >= size));
  if (seconds < 1) return "0 s";
  const [name, size] = units[first];
  const next = units[first + 1];
  const rest = next ? Math.floor((seconds % size) / next[1]) : 0;
  const head = `${Math.floor(seconds / size)} ${name}`;
  return rest && seconds < 10 * size && (exact || first < 2) ? `${head} ${rest} ${next[0]}` : head;
}

export function bytes(count) {
  if (isMissing(count)) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const unit = count < 1024 ? 0 : Math.min(units.length - 1, Math.floor(Math.log2(count) / 10));
  return `${(count / 2 ** (10 * unit)).toFixed(unit ? 1 : 0)} ${units[unit]}`;
}

export function short(value) {
  if (isMissing(value)) return "–";
  if (value >= 1e6) return `${(value / 1e6).toFixed(1)} M`;
  if (value >= 1e4) return `${(value / 1e3).toFixed(value >= 1e5 ? 0 : 1)} k`;
  return value >= 10 || Number.isInteger(value) ? number.format(value) : String(Number(value.toFixed(value >= 1 ? 1 : 2)));
}

export const rate = (perSecond) => (isMissing(perSecond) ? "–" : `${short(perSecond)}/s`);

export function latency(us) {
  if (isMissing(us)) return "–";
  return us >= 1e6 ? `${short(us / 1e6)} s` : `${short(us / 1e3)} ms`;
}

export const percent = (fraction) => (isMissing(fraction) ? "–" : `${Math.round(100 * fraction)}%`);

// Joins names, of which it lists only the first few.
export function names(all) {
  const listed = 6;
  return all.length > listed ? `${all.slice(0, listed).join(", ")} and ${all.length - listed} more` : all.join(", ");
}
