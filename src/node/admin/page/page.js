// Polls /cluster and renders the result. All data is inserted as text and never parsed as markup.
"use strict";

const POLL_INTERVAL_MS = 5000;
const SVG = "http://www.w3.org/2000/svg";
const CHART = { width: 420, height: 150, left: 44, bottom: 20, top: 8 };

const find = (id) => document.getElementById(id);
const number = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const collator = new Intl.Collator("en", { numeric: true });

function make(tag, classes, ...children) {
  const element = document.createElement(tag);
  if (classes) element.className = classes;
  element.append(...children);
  return element;
}

function draw(tag, attributes, ...children) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

function duration(ms) {
  if (ms === null || ms === undefined) return "–";
  const seconds = Math.floor(ms / 1000);
  const units = [["d", 86400], ["h", 3600], ["m", 60], ["s", 1]];
  const first = Math.max(0, units.findIndex(([, size]) => seconds >= size));
  if (seconds < 1) return "0 s";
  const [name, size] = units[first];
  const next = units[first + 1];
  const rest = next ? Math.floor((seconds % size) / next[1]) : 0;
  const head = `${Math.floor(seconds / size)} ${name}`;
  return rest && first < 2 && seconds < 10 * 86400 ? `${head} ${rest} ${next[0]}` : head;
}

function bytes(count) {
  if (count === null || count === undefined) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const unit = count < 1024 ? 0 : Math.min(units.length - 1, Math.floor(Math.log2(count) / 10));
  return `${(count / 2 ** (10 * unit)).toFixed(unit ? 1 : 0)} ${units[unit]}`;
}

function short(value) {
  if (value === null || value === undefined) return "–";
  if (value >= 1e6) return `${(value / 1e6).toFixed(1)} M`;
  if (value >= 1e4) return `${(value / 1e3).toFixed(value >= 1e5 ? 0 : 1)} k`;
  return value >= 10 || Number.isInteger(value) ? number.format(value) : value.toFixed(value >= 1 ? 1 : 2);
}

const millis = (us) => (us === null || us === undefined ? null : us / 1000);

// Each chart has a title, a unit and its lines. Each line has a name, a colour, a dotted flag and a value accessor.
const CHARTS = [
  ["Operations per second", "", [
    ["reads", "blue", false, (part) => part.gets_per_s],
    ["writes", "orange", false, (part) => part.puts_per_s],
    ["scans", "purple", false, (part) => part.scans_per_s],
  ]],
  ["Read latency", " ms", [
    ["p99", "blue", false, (part) => millis(part.get.p99_us)],
    ["median", "blue", true, (part) => millis(part.get.p50_us)],
  ]],
  ["Write latency", " ms", [
    ["p99", "orange", false, (part) => millis(part.put.p99_us)],
    ["median", "orange", true, (part) => millis(part.put.p50_us)],
  ]],
];

// Returns a round number at or above the largest value.
function ceiling(values) {
  const max = Math.max(...values.filter((value) => value !== null), 0);
  if (max <= 0) return 1;
  const step = 10 ** Math.floor(Math.log10(max));
  return [1, 2, 5, 10].map((factor) => factor * step).find((top) => top >= max);
}

function chart([title, unit, lines], hour) {
  const { width, height, left, bottom, top } = CHART;
  const max = ceiling(lines.flatMap(([, , , read]) => hour.map(read)));
  const x = (ago) => left + (1 - Math.min(ago, 3600) / 3600) * (width - left - 4);
  const y = (value) => height - bottom - (value / max) * (height - bottom - top);
  const svg = draw("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": title });
  for (const part of [0, 0.5, 1]) {
    svg.append(
      draw("line", { class: "grid", x1: left, x2: width, y1: y(part * max), y2: y(part * max) }),
      draw("text", { x: left - 6, y: y(part * max) + 4, "text-anchor": "end" }, short(part * max)),
    );
  }
  for (const [ago, text, anchor] of [[3600, "1 h ago", "start"], [1800, "30 m", "middle"], [0, "now", "end"]]) {
    svg.append(draw("text", { x: x(ago), y: height - 4, "text-anchor": anchor }, text));
  }
  const legend = make("span", "legend");
  const updateLegend = (at) => legend.replaceChildren(...lines.map(([name, colour, faint, read]) => {
    const value = hour[at] ? read(hour[at]) : null;
    const text = `${name} ${short(value)}${value === null ? "" : unit}`;
    return make("span", `${colour}${faint ? " faint" : ""}`, text);
  }));
  for (const [, colour, faint, read] of lines) {
    let path = "";
    let pen = "M";
    for (const part of hour) {
      const value = read(part);
      if (value === null) {
        pen = "M";
        continue;
      }
      path += `${pen}${x(part.ago_s).toFixed(1)} ${y(value).toFixed(1)}`;
      pen = "L";
    }
    // A line with a single point would be invisible.
    if (path) svg.append(draw("path", { class: `${colour}${faint ? " faint" : ""}`, d: path.includes("L") ? path : `${path}h2` }));
  }
  const cursor = draw("line", { class: "cursor", y1: top, y2: height - bottom, visibility: "hidden" });
  svg.append(cursor);
  svg.addEventListener("pointermove", (event) => {
    if (!hour.length) return;
    const box = svg.getBoundingClientRect();
    const at = ((event.clientX - box.left) / box.width) * width;
    const off = (part) => Math.abs(x(part.ago_s) - at);
    const nearest = hour.reduce((best, part, index) => (off(part) < off(hour[best]) ? index : best), 0);
    for (const end of ["x1", "x2"]) cursor.setAttribute(end, x(hour[nearest].ago_s));
    cursor.setAttribute("visibility", "visible");
    updateLegend(nearest);
  });
  svg.addEventListener("pointerleave", () => {
    cursor.setAttribute("visibility", "hidden");
    updateLegend(hour.length - 1);
  });
  updateLegend(hour.length - 1);
  return make("figure", "", make("figcaption", "", make("span", "", title), legend), svg);
}

function finding({ severity, what, evidence, remedy }) {
  const head = make("p", "", make("strong", "", what), make("span", "grade", severity));
  return make("li", severity, head, make("p", "dim", evidence), make("p", "", `→ ${remedy}`));
}

function task({ id, state, what, done, total, waits_for: waits }) {
  const bar = make("progress");
  // A progress bar without a value is shown as indeterminate.
  if (total > 0) [bar.max, bar.value] = [total, done];
  bar.setAttribute("aria-label", what);
  const progress = total > 0 ? `${number.format(done)} of ${number.format(total)} partitions` : "not started";
  const more = waits.length ? `; waiting for: ${waits.join("; ")}` : "";
  return make("li", "", make("strong", "", what), bar, make("p", "dim", `${id}, ${state}: ${progress}${more}`));
}

function share(member) {
  if (member.share === null) return "no data";
  const width = 100 * Math.min(member.share / 2, 1);
  const bar = draw("svg", { class: "share", viewBox: "0 0 100 8", preserveAspectRatio: "none", "aria-hidden": "true" },
    draw("rect", { class: "rest", width: 100, height: 8 }), draw("rect", { width, height: 8 }));
  const text = make("span", "", `${Math.round(100 * member.share)} %`, bar);
  text.title = `${member.partitions} partitions; 100 % is the fair share for its weight`;
  return text;
}

function certificate(member, now) {
  if (!member.certificate_expires_s) return "–";
  const left = member.certificate_expires_s * 1000 - now;
  return left < 0 ? `expired ${duration(-left)} ago` : `expires in ${duration(left)}`;
}

function condition(member) {
  if (member.state !== "alive") return `${member.state === "failed" ? "down" : member.state} for ${duration(member.since_ms)}`;
  if (member.health !== "ok") return `alive, storage ${member.health}`;
  return member.ready === false ? "alive, not ready" : "alive";
}

// Each column has a heading and a function that renders a member's cell.
const COLUMNS = [
  ["Member", (member) => member.id],
  ["State", condition],
  ["Zone", (member) => member.zone || "–"],
  ["Version", (member) => member.version || "–"],
  ["Uptime", (member) => duration(member.uptime_s === undefined ? null : member.uptime_s * 1000)],
  ["Clock offset", (member) => (member.clock_offset_ms === null ? "–" : `${member.clock_offset_ms > 0 ? "+" : ""}${number.format(member.clock_offset_ms)} ms`)],
  ["Certificate", certificate],
  ["Keys", (member) => short(member.keys)],
  ["Size", (member) => bytes(member.bytes)],
  ["Disk free", (member) => (typeof member.disk_free === "number" ? `${Math.round(100 * member.disk_free)} %` : "–")],
  ["Share", share],
  ["Hints", (member) => short(member.hints)],
  ["Last anti-entropy", (member) => (member.verified_ms === null || member.verified_ms === undefined ? "–" : `${duration(member.verified_ms)} ago`)],
];

function row(member, severities, now) {
  const cells = COLUMNS.map(([label, show]) => {
    const cell = make("td", "", show(member, now));
    cell.dataset.label = label;
    return cell;
  });
  return make("tr", severities.get(member.id) || "", ...cells);
}

let shown = null;

function members() {
  if (!shown) return;
  const severities = new Map();
  for (const { severity, nodes } of [...shown.findings].reverse()) {
    for (const node of nodes) severities.set(node, severity);
  }
  const rank = (member) => ["critical", "warning", undefined].indexOf(severities.get(member.id));
  const filter = find("filter").value.trim().toLowerCase();
  const matches = (member) => [member.id, member.zone, condition(member)].some((text) => text.toLowerCase().includes(filter));
  const list = shown.members.filter(matches).sort((a, b) => rank(a) - rank(b) || collator.compare(a.id, b.id));
  find("members").replaceChildren(...list.map((member) => row(member, severities, Date.now())));
  find("none").hidden = list.length > 0;
}

function totals({ members: all, hour }) {
  const sum = (name) => all.reduce((total, member) => total + (member[name] || 0), 0);
  const shares = all.map((member) => member.share).filter((value) => typeof value === "number");
  const ages = all.filter((member) => member.share !== null && member.verified_ms !== undefined).map((member) => member.verified_ms);
  const last = hour[hour.length - 1];
  const failures = last ? last.failures_per_s : 0;
  const alive = all.filter((member) => member.state === "alive").length;
  const facts = [
    ["Members alive", `${alive} of ${all.length}`],
    ["Records (all replicas)", short(sum("keys"))],
    ["Size", bytes(sum("bytes"))],
    ["Quorum failures per second", short(failures)],
    ["Largest share", shares.length ? `${Math.round(100 * Math.max(...shares))} %` : "–"],
    ["Pending hints", short(sum("hints"))],
    ["Oldest anti-entropy run", ages.length && !ages.includes(null) ? `${duration(Math.max(...ages))} ago` : "incomplete"],
  ];
  find("totals").replaceChildren(...facts.map(([name, value]) => make("div", "", make("dt", "", name), make("dd", "", value))));
}

function show(cluster) {
  shown = cluster;
  const { findings, tasks, hour } = cluster;
  const worst = findings.length ? findings[0].severity : "good";
  const verdict = findings.length ? `${findings.length} ${findings.length === 1 ? "finding" : "findings"}` : "Healthy";
  document.title = `${findings.length ? `(${findings.length}) ` : ""}${cluster.cluster} – DynamoMini`;
  find("cluster").textContent = cluster.cluster;
  find("seen").textContent = `reported by node ${cluster.node} at ${new Date().toLocaleTimeString()}`;
  find("verdict").className = `chip ${worst}`;
  find("verdict").textContent = verdict;
  find("verdict").hidden = false;
  find("findings").hidden = !findings.length;
  find("finding-list").replaceChildren(...findings.map(finding));
  find("tasks").hidden = !tasks.length;
  find("task-list").replaceChildren(...tasks.map(task));
  totals(cluster);
  find("young").hidden = hour.length > 0;
  find("charts").hidden = !hour.length;
  // Do not redraw the charts while the pointer is over them.
  if (!find("charts").matches(":hover") || !find("charts").childElementCount) {
    find("charts").replaceChildren(...CHARTS.map((one) => chart(one, hour)));
  }
  members();
}

function showNotice(text) {
  find("notice").hidden = !text;
  if (text) find("notice").textContent = text;
}

async function refresh() {
  try {
    const response = await fetch("cluster", { cache: "no-store", signal: AbortSignal.timeout(4 * POLL_INTERVAL_MS) });
    if (response.ok) {
      const cluster = await response.json();
      // Do not redraw while the user has text selected.
      if (!shown || getSelection().isCollapsed) show(cluster);
      showNotice("");
    } else {
      showNotice(`The cluster status is unavailable: ${(await response.text()).trim()}`);
    }
  } catch (error) {
    showNotice(`This node is not responding (${error.message}). ${shown ? "The data below is stale. " : ""}Retrying.`);
  }
}

async function poll() {
  for (;;) {
    if (!document.hidden) await refresh();
    await new Promise((done) => setTimeout(done, POLL_INTERVAL_MS));
  }
}

find("columns").append(...COLUMNS.map(([label]) => make("th", "", label)));
find("filter").addEventListener("input", members);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
poll();
