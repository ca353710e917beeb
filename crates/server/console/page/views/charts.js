// Commits, reads, latency and lag over the last hour. A vertical line marks each new timeline.

import { cluster, HISTORY_SECONDS } from "../cluster.js";
import { h, redraw } from "../dom.js";
import { bytes, clock, duration, number } from "../format.js";
import { dim, panel } from "../parts.js";

const HEIGHT = 140;
const SPAN_SECONDS_MIN = 60;
const FONT = "11px Inter, system-ui, sans-serif";

/**
 * @typedef {object} Chart
 * @property {string} title
 * @property {[label: string, column: 1 | 2 | 3 | 4 | 5][]} series
 * @property {(value: number) => string} format
 * @property {number} topMin The least height of the scale.
 * @property {number[]} [steps] The distances between ticks that look round.
 * @property {import("uplot")} [plot]
 */

/** @type {Chart[]} */
const CHARTS = [
  { title: "Commits a second", series: [["", 1]], format: number, topMin: 10 },
  { title: "Reads a second", series: [["", 5]], format: number, topMin: 10 },
  {
    title: "Commit latency",
    series: [
      ["mean", 2],
      ["p99", 3],
    ],
    format: (us) => duration(us / 1000),
    topMin: 1000,
  },
  {
    title: "Largest lag",
    series: [["", 4]],
    format: bytes,
    topMin: 1024,
    steps: Array.from({ length: 50 }, (_, power) => 2 ** power),
  },
];

let spanSeconds = HISTORY_SECONDS;
/** @type {number | undefined} */
let pointedAt;
/** @type {TimelineEntry[]} */
let timelines = [];
let drawn = "";

/** @param {string} name */
const colour = (name) => () => getComputedStyle(document.body).getPropertyValue(name);
const newest = () => Math.max(0, ...cluster.samples.keys());

export function charts() {
  const sample = cluster.samples.get(pointedAt ?? newest());
  /** @param {Chart} chart */
  const figure = ({ title, series, format }) => {
    const values = series.map(([label, column], index) => {
      const value = sample?.[column] ?? null;
      const key = label && h(index === 0 ? "span.key" : "span.key.thin", {}, label);
      return h("span", {}, key, h("b", {}, value === null ? "–" : format(value)));
    });
    const plot = h("div.plot", { "data-key": title, role: "img", "aria-label": `Chart: ${title}` });
    return h("figure", {}, h("figcaption", {}, dim(title), h("span.values", {}, values)), plot);
  };
  /** @type {(label: string, seconds: number) => HTMLElement} */
  const choice = (label, seconds) =>
    h(
      "button",
      { "aria-pressed": String(spanSeconds === seconds), onclick: () => ((spanSeconds = seconds), redraw()) },
      label,
    );
  const aside = [
    h("span", {}, pointedAt !== undefined && `at ${clock(new Date(pointedAt * 1000))}`),
    h("div.choices", {}, choice("5 min", 300), choice("1 hour", HISTORY_SECONDS)),
  ];
  return panel("Load", aside, h("div.charts", {}, CHARTS.map(figure)));
}

/** @param {import("uplot")} plot */
function markTimelines(plot) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.strokeStyle = ctx.fillStyle = colour("--dim")();
  ctx.lineWidth = devicePixelRatio;
  ctx.setLineDash([2 * devicePixelRatio, 3 * devicePixelRatio]);
  ctx.textAlign = "center";
  ctx.textBaseline = "bottom";
  let labelled = Infinity;
  for (const { time, timeline, parent } of timelines.toReversed()) {
    const x = plot.valToPos(Date.parse(time ?? "") / 1000, "x", true);
    if (parent === 0 || !(x >= bbox.left && x <= bbox.left + bbox.width)) continue;
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
    if (labelled - x < 24 * devicePixelRatio) continue;
    ctx.fillText(`T${timeline}`, x, bbox.top - 2);
    labelled = x;
  }
  ctx.restore();
}

/** @param {import("uplot")} plot */
function followPointer({ cursor, data }) {
  const time = typeof cursor.idx === "number" ? data[0][cursor.idx] : undefined;
  if (time === pointedAt) return;
  pointedAt = time;
  redraw();
}

/**
 * A sample between two gaps has no line, so it gets a dot.
 * @type {(plot: import("uplot"), series: number) => number[]}
 */
function lonePoints({ data }, series) {
  const isGap = (/** @type {number} */ index) => typeof data[series]?.[index] !== "number";
  return Array.from(data[0], (_, index) => index).filter((at) => !isGap(at) && isGap(at - 1) && isGap(at + 1));
}

/**
 * @param {Chart} chart
 * @param {HTMLElement} place
 */
function create({ series, format, topMin, steps }, place) {
  const axis = { stroke: colour("--dim"), font: FONT, ticks: { show: false } };
  const line = { stroke: colour("--accent"), width: 1.5, points: { show: false, size: 3, filter: lonePoints } };
  /** @type {import("uplot").Options} */
  const options = {
    width: place.clientWidth,
    height: HEIGHT,
    padding: [16, 20, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, points: { show: false }, sync: { key: "activity" } },
    scales: { y: { range: (_plot, _least, most) => [0, Math.max(topMin, 1.1 * most)] } },
    axes: [
      {
        ...axis,
        size: 24,
        space: 80,
        grid: { show: false },
        values: (_plot, times, _axis, _space, step) =>
          times.map((time) => clock(new Date(time * 1000)).slice(0, step < 60 ? 8 : 5)),
      },
      {
        ...axis,
        size: 58,
        space: 26,
        grid: { stroke: colour("--line"), width: 1 },
        values: (_plot, values) => values.map(format),
        ...(steps && { incrs: steps }),
      },
    ],
    series: [
      {},
      ...series.map((_, index) =>
        index === 0 ? { ...line, fill: colour("--area") } : { ...line, width: 1, stroke: colour("--dim") },
      ),
    ],
    hooks: { draw: [markTimelines], setCursor: [followPointer] },
  };
  return new uPlot(options, [[], ...series.map(() => [])], place);
}

/**
 * Fills the places that `charts` has left in the page.
 * @param {Overview | undefined} overview
 */
export function drawCharts(overview) {
  const places = /** @type {HTMLElement[]} */ ([...document.querySelectorAll(".plot")]);
  const last = newest() || Math.floor(Date.now() / 1000);
  const wanted = [last, cluster.samples.size, spanSeconds, places[0]?.clientWidth, colour("--dim")()].join();
  if (wanted === drawn && places[0]?.firstChild) return;
  drawn = wanted;
  timelines = overview?.timelines ?? [];
  const first = Math.max(last - spanSeconds, Math.min(last - SPAN_SECONDS_MIN, ...cluster.samples.keys()));
  const times = Array.from({ length: last - first + 1 }, (_, index) => first + index);
  CHARTS.forEach((chart, index) => {
    const place = places[index];
    if (chart.plot && chart.plot.root.parentNode !== place) {
      chart.plot.destroy();
      chart.plot = pointedAt = undefined;
    }
    if (!place) return;
    chart.plot ??= create(chart, place);
    if (chart.plot.width !== place.clientWidth) chart.plot.setSize({ width: place.clientWidth, height: HEIGHT });
    const columns = chart.series.map(([, column]) => times.map((time) => cluster.samples.get(time)?.[column] ?? null));
    chart.plot.setData([times, ...columns]);
  });
}
