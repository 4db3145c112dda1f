// Formats of numbers, and rates from the history of counters. An unknown value is NaN, and is shown as a dash.

const UNKNOWN = "–";
const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

const format = (options) => {
  const formatter = new Intl.NumberFormat("en", options);
  return (value) => (Number.isFinite(value) ? formatter.format(value) : UNKNOWN);
};

export const count = format({ maximumFractionDigits: 0 });
export const decimal = format({ minimumFractionDigits: 1, maximumFractionDigits: 1 });
export const percent = format({ style: "percent", minimumFractionDigits: 1 });
export const plural = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
export const clock = (timeMs) => new Date(timeMs).toLocaleTimeString("en-GB");

export function bytes(value, suffix = "") {
  if (!Number.isFinite(value)) return UNKNOWN;
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), BYTE_UNITS.length - 1);
  const scaled = value / 1024 ** power;
  return `${Number(scaled.toFixed(power > 0 && scaled < 100 ? 1 : 0))} ${BYTE_UNITS[power]}${suffix}`;
}

export function duration(seconds) {
  if (!Number.isFinite(seconds)) return UNKNOWN;
  const [size, unit] = [
    [86400, "days"],
    [3600, "h"],
    [60, "min"],
  ].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.floor(Math.max(seconds, 0) / size)} ${unit}`;
}

/** The samples of a node's counters, oldest first. The last one is the present. */
export class History {
  constructor({ ages_ms, counters }) {
    this.agesMs = ages_ms;
    this.counters = counters;
    this.last = ages_ms.length - 1;
  }

  /** The value since the start of the node. */
  total(counter) {
    return this.counters[counter]?.[this.last] ?? 0;
  }

  /** The increase between two samples. Default: over the whole history. */
  increase(counter, from = 0, to = this.last) {
    const values = this.counters[counter];
    return values ? values[to] - values[from] : 0;
  }

  /** The index of the latest sample that is at least `spanMs` older than sample `to`, or else of the first one. */
  before(to, spanMs) {
    return Math.max(
      this.agesMs.findLastIndex((age) => age >= this.agesMs[to] + spanMs),
      0,
    );
  }

  /** The increase per second in the time before a sample. */
  rate(counter, to, spanMs) {
    const from = this.before(to, spanMs);
    return this.increase(counter, from, to) / ((this.agesMs[from] - this.agesMs[to]) / 1000);
  }

  /** The share that some counters have in the increase of `all`, in the time before a sample. */
  share(some, all, to, spanMs) {
    const rate = (counters) => sum(counters, (counter) => this.rate(counter, to, spanMs));
    return rate(some) / rate(all);
  }
}
