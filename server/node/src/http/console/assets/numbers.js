// Formats of numbers, and rates from the history of counters. An unknown value is shown as a dash. Values are rounded as
// in `hearth status`.

const UNKNOWN = "–";
const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
/** The units of durations above seconds, the largest one first. */
const TIME_UNITS = [
  { name: "days", seconds: 86_400 },
  { name: "h", seconds: 3_600 },
  { name: "min", seconds: 60 },
];

const COUNT_FORMAT = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const DECIMAL_FORMAT = new Intl.NumberFormat("en", {
  minimumFractionDigits: 1,
  maximumFractionDigits: 1,
  roundingMode: "halfEven",
  useGrouping: false,
});

function formatNumber(format, value) {
  return Number.isFinite(value) ? format.format(value) : UNKNOWN;
}

export function count(value) {
  return formatNumber(COUNT_FORMAT, value);
}

export function decimal(value) {
  return formatNumber(DECIMAL_FORMAT, value);
}

export function percent(share) {
  return Number.isFinite(share) ? `${decimal(Math.round(1000 * share) / 10)}%` : UNKNOWN;
}

/** Formats a count with its noun, such as "1 node" or "2 nodes". */
export function plural(value, noun) {
  const ending = value === 1 ? "" : "s";
  return `${count(value)} ${noun}${ending}`;
}

/** Adds the numbers that `valueOf` returns for the items. */
export function sum(items, valueOf) {
  return items.reduce((total, item) => total + valueOf(item), 0);
}

/** Formats a time of day in the viewer's time zone, with 24 hours. */
export function clock(timeMs) {
  return new Date(timeMs).toLocaleTimeString("en-GB");
}

/** Formats a number of bytes with a binary unit. `suffix` follows the unit, such as "/s". */
export function bytes(value, suffix = "") {
  if (!Number.isFinite(value)) return UNKNOWN;
  if (value < 1024) return `${Math.round(value)} B${suffix}`;

  let unitIndex = 1;
  // A larger value would be rounded to 1024.0.
  while (value / 1024 ** unitIndex >= 1023.95 && unitIndex < BYTE_UNITS.length - 1) unitIndex += 1;
  return `${decimal(value / 1024 ** unitIndex)} ${BYTE_UNITS[unitIndex]}${suffix}`;
}

/** Formats a duration in the largest unit of which it has at least two. A negative duration is shown as zero. */
export function duration(seconds) {
  if (!Number.isFinite(seconds)) return UNKNOWN;
  for (const unit of TIME_UNITS) {
    if (seconds >= 2 * unit.seconds) return `${Math.round(seconds / unit.seconds)} ${unit.name}`;
  }
  if (seconds < 1) return `${Math.round(1000 * Math.max(seconds, 0))} ms`;
  if (seconds < 10) return `${decimal(Math.round(10 * seconds) / 10)} s`;
  return `${Math.round(seconds)} s`;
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
    // A sum over namespaces falls when one of them is deleted.
    return values ? Math.max(0, values[to] - values[from]) : 0;
  }

  /** The index of the latest sample that is at least `spanMs` older than sample `to`, or else of the first one. */
  before(to, spanMs) {
    const ageMinMs = this.agesMs[to] + spanMs;
    const index = this.agesMs.findLastIndex((ageMs) => ageMs >= ageMinMs);
    return index === -1 ? 0 : index;
  }

  /** The increase of a counter per second in the `spanMs` before sample `to`. It is NaN for the first sample. */
  rate(counter, to, spanMs) {
    const from = this.before(to, spanMs);
    const elapsedSeconds = (this.agesMs[from] - this.agesMs[to]) / 1000;
    return this.increase(counter, from, to) / elapsedSeconds;
  }

  /** The share of `someCounters` in the increase of `allCounters`, in the `spanMs` before sample `to`. */
  share(someCounters, allCounters, to, spanMs) {
    const partialRate = sum(someCounters, (counter) => this.rate(counter, to, spanMs));
    const totalRate = sum(allCounters, (counter) => this.rate(counter, to, spanMs));
    return partialRate / totalRate;
  }
}
