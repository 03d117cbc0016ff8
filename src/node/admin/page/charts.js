// Draws the activity of the last hour.

import { draw, find, make, update, updateNote } from "./dom.js";
import { duration, isMissing, latency, names, rate } from "./format.js";

// The length of one sample. A chart with at most DOTS_MAX samples marks each of them with a dot.
const SAMPLE_S = 30;
const DOTS_MAX = 20;

const CHARTS = [
  {
    title: "Operations",
    format: rate,
    lines: [
      { name: "reads", style: "blue", read: (sample) => sample.gets_per_s },
      { name: "writes", style: "orange", read: (sample) => sample.puts_per_s },
      { name: "scans", style: "purple", read: (sample) => sample.scans_per_s },
    ],
  },
  {
    title: "Read latency",
    format: latency,
    lines: [
      { name: "p99", style: "blue", read: (sample) => sample.get.p99_us },
      { name: "median", style: "blue dotted", read: (sample) => sample.get.p50_us },
    ],
  },
  {
    title: "Write latency",
    format: latency,
    lines: [
      { name: "p99", style: "orange", read: (sample) => sample.put.p99_us },
      { name: "median", style: "orange dotted", read: (sample) => sample.put.p50_us },
    ],
  },
  {
    title: "Errors",
    format: rate,
    lines: [
      { name: "failed", style: "critical", read: (sample) => sample.failed_per_s },
      { name: "rejected", style: "warning dotted", read: (sample) => sample.rejected_per_s },
    ],
  },
];

// The samples, oldest first.
let samples = [];
// The position of the pointer on the time axis from 0 to 1, or null. All charts show their values at that position.
let pointer = null;

const age = (seconds) => (seconds ? `${duration(1000 * seconds, true)} ago` : "now");
const asLength = (fraction) => `${(100 * fraction).toFixed(2)}%`;

// Returns a round number at or above the largest value, or null if there is no value.
function ceiling(values) {
  if (values.every(isMissing)) return null;
  const max = Math.max(...values);
  if (max <= 0) return 1;
  const step = 10 ** Math.floor(Math.log10(max));
  return [1, 1.2, 1.6, 2, 3, 4, 5, 6, 8, 10].map((factor) => factor * step).find((top) => top >= max);
}

// Returns the line through points whose coordinates range from 0 to 1. It has a gap for each null.
function path(points) {
  const step = (point, index) => {
    if (!point) return "";
    const position = `${point.x.toFixed(4)} ${point.y.toFixed(4)}`;
    // A segment starts with a line of length zero, so that an isolated sample is visible.
    return points[index - 1] ? `L${position}` : `M${position}h0`;
  };
  return points.map(step).join("");
}

// Draws a chart in relative coordinates, so that it fills any width and its text keeps its size.
function chart({ title, format, lines }) {
  const span = Math.max(samples[0].ago_s, SAMPLE_S);
  const max = ceiling(lines.flatMap(({ read }) => samples.map(read)));
  const x = (sample) => 1 - sample.ago_s / span;
  const distance = (sample) => Math.abs(x(sample) - (pointer ?? 1));
  const current = samples.reduce((best, sample) => (distance(sample) < distance(best) ? sample : best));

  const axes = draw("g", {});
  for (const part of [0, 0.5, 1]) {
    const y = asLength(1 - part);
    axes.append(draw("line", { class: "grid", x1: 0, x2: "100%", y1: y, y2: y }));
    axes.append(draw("text", { x: -8, y, dy: 4, "text-anchor": "end" }, max === null ? "" : format(part * max)));
  }
  axes.append(draw("text", { x: 0, y: "100%", dy: 17 }, age(span)));
  axes.append(draw("text", { x: "100%", y: "100%", dy: 17, "text-anchor": "end" }, age(0)));
  if (pointer !== null) {
    axes.append(draw("line", { class: "cursor", x1: asLength(x(current)), x2: asLength(x(current)), y1: 0, y2: "100%" }));
  }

  const paths = draw("svg", { viewBox: "0 0 1 1", preserveAspectRatio: "none" });
  const dots = draw("g", {});
  const legend = make("span", "legend");
  // The first line is the most important one, so it is drawn on top.
  for (const { name, style, read } of lines) {
    const points = samples.map((sample) => (isMissing(read(sample)) ? null : { x: x(sample), y: 1 - read(sample) / max }));
    paths.prepend(draw("path", { class: style, d: path(points) }));
    for (const point of samples.length <= DOTS_MAX ? points.filter(Boolean) : []) {
      dots.prepend(draw("circle", { class: style, cx: asLength(point.x), cy: asLength(point.y), r: 2.2 }));
    }
    legend.append(make("span", style, `${name} ${format(read(current))}`));
  }

  const time = make("span", "dim", pointer === null ? "" : age(current.ago_s));
  const plot = draw("svg", { class: "plot", role: "img", "aria-label": title }, axes, paths, dots);
  return make("figure", "", make("figcaption", "", make("strong", "", title), time, legend), plot);
}

function redraw() {
  update("charts", ...(samples.length ? CHARTS.map(chart) : []));
}

// Describes what the charts lack. Each node keeps its own history, and only in memory.
function gaps(members) {
  const absent = members.filter((member) => member.reachable === false).map((member) => member.id);
  const restarted = members.filter((member) => member.uptime_s < samples[0].ago_s).map((member) => member.id);
  const omitted = [];
  if (absent.length) omitted.push(`the current and past load of nodes that do not respond (${names(absent)})`);
  if (restarted.length) omitted.push(`any load from before the latest start of ${names(restarted)}`);
  return omitted.length ? `The charts omit ${omitted.join(", and ")}.` : "";
}

export function showCharts({ hour, members }) {
  samples = hour;
  updateNote("charts-note", hour.length ? gaps(members) : `The charts appear after the first sample, which takes ${SAMPLE_S} seconds.`);
  redraw();
}

function point({ target, clientX }) {
  const plot = target.closest("#charts figure")?.querySelector(".plot");
  if (!plot && pointer === null) return;
  // The first line of the grid spans the time axis.
  const axis = plot?.querySelector(".grid").getBoundingClientRect();
  pointer = axis ? (clientX - axis.left) / axis.width : null;
  redraw();
}

// A tap keeps its position until the next tap elsewhere.
document.addEventListener("pointerdown", point);
document.addEventListener("pointermove", point);
find("charts").addEventListener("pointerleave", ({ pointerType }) => {
  if (pointerType !== "mouse") return;
  pointer = null;
  redraw();
});
