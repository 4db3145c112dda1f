// Line charts. An invisible slider covers a chart of the last minutes, so that keyboards and screen readers can read each sample.

import { element, small } from "./elements.js";
import { clock } from "./numbers.js";

/**
 * Lengths of the time axis. A chart uses the shortest one that covers the history. The longest one is `HISTORY_SPAN` of
 * `../history.rs`.
 */
const SPANS_MINUTES = [2, 4, 6, 8, 10];
/** The class that colours each series, by its index. */
const TONES = ["first", "second"];

/** The time that the viewer has selected in each chart. Without one, the chart shows its latest values. */
const cursors = new Map();
/** The samples that each chart shows. */
const samplesByChart = new Map();

/**
 * Returns the legend and the plot of a chart.
 *
 * Each of `series` has a `label`, and a function `at` that returns its value at the index of a sample of `history`. `top`
 * returns the end of the value axis for the largest value. `empty` is a text to show over the plot, if any.
 */
export function chart({ id, label, history, nowMs, series, format, formatTick = format, top, empty }) {
  const oldestAgeMs = history.agesMs[0];
  const minutes = SPANS_MINUTES.find((span) => span * 60_000 >= oldestAgeMs) ?? SPANS_MINUTES.at(-1);
  const samples = visibleSamples(history, series, nowMs, minutes * 60_000);
  samplesByChart.set(id, samples);

  const knownValues = samples.flatMap(({ values }) => values).filter(Number.isFinite);
  const yMax = top(Math.max(0, ...knownValues));

  const selected = cursors.has(id) ? nearest(samples, "timeMs", cursors.get(id)) : samples.at(-1);
  const isPast = selected !== samples.at(-1);
  const when = isPast ? `at ${clock(selected.timeMs)}` : "now";
  const readings = series.map(({ label }, index) => ({ label, text: format(selected.values[index]) }));

  const gridLines = element("path", { d: "M0 0H100M0 50H100M0 100H100" });
  const drawing = element(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" },
    gridLines,
    series.map((_, seriesIndex) => line(samples, seriesIndex, yMax)),
    isPast && element("path.cursor", { d: `M${selected.x} 0V100` }),
  );
  const spokenReadings = readings.map(({ label, text }) => `${label} ${text}`).join(", ");
  const slider = element("input", {
    id: `${id}-cursor`,
    type: "range",
    max: samples.length - 1,
    value: samples.indexOf(selected),
    "aria-label": `${label} over the last ${minutes} minutes`,
    "aria-valuetext": `${when}: ${spokenReadings}`,
  });

  const valueAxis = axis("y", [formatTick(yMax), formatTick(yMax / 2), formatTick(0)]);
  const plot = element("div.plot", { "data-chart": id }, drawing, empty && element("p", {}, empty), slider);
  const timeAxis = axis("x", [`${minutes} min ago`, `${minutes / 2} min ago`, "now"]);
  return [legend(readings, when), element("div.chart", {}, valueAxis, plot, timeAxis)];
}

/**
 * Returns the plot of `shares` from 0 to 1 at equal distances, each with its text of `ticks` on the horizontal axis. The
 * plot is hidden from screen readers, so the caller also shows the numbers.
 */
export function shareChart(shares, ticks) {
  const samples = shares.map((share, index) => ({ x: (100 * index) / (shares.length - 1), values: [share] }));
  const verticalLines = samples.map(({ x }) => `M${x} 0V100`).join("");
  const gridLines = element("path", { d: `M0 0H100M0 50H100M0 100H100${verticalLines}` });
  const drawing = element("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, gridLines, line(samples, 0, 1));
  const plot = element("div.plot", {}, drawing);
  return element("div.chart.shares", { "aria-hidden": "true" }, axis("y", ["100%", "50%", "0%"]), plot, axis("x", ticks));
}

/** Moves the cursors of all charts with the pointer and the keyboard, and calls `render` after each change. */
export function followCursors(render) {
  for (const type of ["input", "pointerdown", "pointermove", "pointerout", "focusout"]) {
    document.addEventListener(type, (event) => {
      // The target may be the document, which has no method `closest`.
      const chartId = event.target.closest?.(".plot")?.dataset.chart;
      if (!chartId) return;
      moveCursor(chartId, event);
      render();
    });
  }
}

/** Moves the cursor of a chart after an event in its plot. On the latest sample, the chart follows new samples again. */
function moveCursor(chartId, event) {
  const samples = samplesByChart.get(chartId);
  const sample = sampleOfEvent(samples, event);
  if (sample === samples.at(-1)) cursors.delete(chartId);
  else cursors.set(chartId, sample.timeMs);
}

/** Returns the sample at the slider or at the pointer, or the latest one if the viewer has left the plot. */
function sampleOfEvent(samples, { type, target, offsetX }) {
  if (type === "input") return samples[target.valueAsNumber];
  if (type === "pointerdown" || type === "pointermove") {
    const x = (100 * offsetX) / target.clientWidth;
    return nearest(samples, "x", x);
  }
  return samples.at(-1);
}

/**
 * Returns the samples of the last `spanMs`, oldest first. Each has its time, the value of each series, and its position
 * `x` from 0 at the left edge to 100 at the present.
 */
function visibleSamples(history, series, nowMs, spanMs) {
  const samples = [];
  for (const [index, ageMs] of history.agesMs.entries()) {
    const x = 100 - (100 * ageMs) / spanMs;
    if (x < 0) continue;
    const values = series.map(({ at }) => at(index));
    samples.push({ timeMs: nowMs - ageMs, x, values });
  }
  return samples;
}

/** Returns the first of the samples whose `field` is closest to `value`. */
function nearest(samples, field, value) {
  let best = samples[0];
  for (const sample of samples) {
    if (Math.abs(sample[field] - value) < Math.abs(best[field] - value)) best = sample;
  }
  return best;
}

/** The label of each series with the text of its value at the time `when`. */
function legend(readings, when) {
  const entries = [];
  for (const [index, { label, text }] of readings.entries()) {
    const figure = element("dd.figure", {}, text, " ", small(when));
    entries.push(element(`div.${TONES[index]}`, {}, element("dt", {}, label), figure));
  }
  return element("dl.legend", {}, entries);
}

/** The line of one series, with gaps where values are unknown. The first series also has an area below its line. */
function line(samples, seriesIndex, yMax) {
  let linePath = "";
  let areaPath = "";
  for (const run of unbrokenRuns(samples, seriesIndex, yMax)) {
    const points = run.map(({ x, y }) => `${x},${y}`).join(" ");
    // "h0" adds a segment without length, so that a run of one point is drawn too.
    linePath += `M${points}h0`;
    // The area begins and ends on the time axis.
    areaPath += `M${run[0].x},100 ${points} V100Z`;
  }
  return element(
    `g.${TONES[seriesIndex]}`,
    {},
    seriesIndex === 0 && element("path.area", { d: areaPath }),
    element("path.line", { d: linePath }),
  );
}

/** Returns the points of a series in runs without unknown values. `y` is 0 at the top and 100 at the time axis. */
function unbrokenRuns(samples, seriesIndex, yMax) {
  const runs = [[]];
  for (const { x, values } of samples) {
    const y = 100 - (100 * values[seriesIndex]) / yMax;
    if (Number.isFinite(y)) runs.at(-1).push({ x: x.toFixed(2), y: y.toFixed(2) });
    else runs.push([]);
  }
  return runs.filter((run) => run.length > 0);
}

/** The labels of the axis "x" or "y". */
function axis(kind, ticks) {
  const labels = ticks.map((tick) => element("span", {}, tick));
  return element(`div.axis.${kind}`, { "aria-hidden": "true" }, labels);
}
