// Polls /cluster and renders the result. All data is inserted as text and never parsed as markup.
"use strict";

const POLL_INTERVAL_MS = 5000;
const SVG = "http://www.w3.org/2000/svg";
const CHART = { width: 420, height: 150, left: 58, right: 6, bottom: 20, top: 8 };
// The length of one sample. A chart with at most DOTS_MAX samples marks each of them with a dot.
const SAMPLE_S = 30;
const DOTS_MAX = 20;
// A lag between sites is highlighted from this age on.
const LAG_WARNING_MS = 10000;
// The largest number of members in the matrix of links.
const MATRIX_MEMBERS_MAX = 12;

const find = (id) => document.getElementById(id);
const number = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const collator = new Intl.Collator("en", { numeric: true });
const isMissing = (value) => value === null || value === undefined;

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

// Formats a duration. A duration of a minute or more is shown without seconds unless `exact` is set.
function duration(ms, exact = false) {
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

function bytes(count) {
  if (isMissing(count)) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const unit = count < 1024 ? 0 : Math.min(units.length - 1, Math.floor(Math.log2(count) / 10));
  return `${(count / 2 ** (10 * unit)).toFixed(unit ? 1 : 0)} ${units[unit]}`;
}

function short(value) {
  if (isMissing(value)) return "–";
  if (value >= 1e6) return `${(value / 1e6).toFixed(1)} M`;
  if (value >= 1e4) return `${(value / 1e3).toFixed(value >= 1e5 ? 0 : 1)} k`;
  return value >= 10 || Number.isInteger(value) ? number.format(value) : value.toFixed(value >= 1 ? 1 : 2);
}

const millis = (us) => (isMissing(us) ? null : us / 1000);
const percent = (fraction) => (isMissing(fraction) ? "–" : `${Math.round(100 * fraction)}%`);
const total = (values) => values.reduce((sum, value) => sum + (value || 0), 0);

// Renders text in which backticks delimit commands.
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? make("code", "", part) : part));

// Each chart has a title, a unit and its lines. Each line has a name, a colour, a dotted flag and a value accessor.
const CHARTS = [
  ["Operations per second", "/s", [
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
  return [1, 1.2, 1.6, 2, 3, 4, 5, 6, 8, 10].map((factor) => factor * step).find((top) => top >= max);
}

function chart([title, unit, lines], hour) {
  const { width, height, left, right, bottom, top } = CHART;
  const max = ceiling(lines.flatMap(([, , , read]) => hour.map(read)));
  const span = Math.max(hour[0].ago_s, SAMPLE_S);
  const x = (ago) => left + (1 - ago / span) * (width - left - right);
  const y = (value) => height - bottom - (value / max) * (height - bottom - top);
  const svg = draw("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": title });
  for (const part of [0, 0.5, 1]) {
    svg.append(
      draw("line", { class: "grid", x1: left, x2: width, y1: y(part * max), y2: y(part * max) }),
      draw("text", { x: left - 6, y: y(part * max) + 4, "text-anchor": "end" }, `${short(part * max)}${unit}`),
    );
  }
  for (const [ago, anchor] of [[span, "start"], [span / 2, "middle"], [0, "end"]]) {
    const text = ago ? `${duration(1000 * ago, true)} ago` : "now";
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
      // A segment starts with a line of length zero, so that an isolated sample is visible.
      path += `${pen}${x(part.ago_s).toFixed(1)} ${y(value).toFixed(1)}${pen === "M" ? "h0" : ""}`;
      pen = "L";
      if (hour.length <= DOTS_MAX) svg.append(draw("circle", { class: colour, cx: x(part.ago_s), cy: y(value), r: faint ? 1.8 : 2.5 }));
    }
    if (path) svg.append(draw("path", { class: `${colour}${faint ? " faint" : ""}`, d: path }));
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
  return make("li", severity, head, make("p", "dim", ...withCode(evidence)), make("p", "", "→ ", ...withCode(remedy)));
}

function task({ id, state, what, done, total, waits_for: waits }) {
  const bar = make("progress");
  // A progress bar without a value is shown as indeterminate.
  if (total > 0) [bar.max, bar.value] = [total, done];
  bar.setAttribute("aria-label", what);
  const progress = total > 0 ? `: ${number.format(done)} of ${number.format(total)} partitions` : "";
  const more = waits.length ? `; waiting for: ${waits.join("; ")}` : "";
  return make("li", "", make("strong", "", what), bar, make("p", "dim", `${id}, ${state}${progress}${more}`));
}

// The states of a partition, each with its class, its description and a function that counts it.
const PARTITION_STATES = [
  ["complete", "with all replicas", (entry) => entry.all_replicas],
  ["degraded", "with only a quorum", (entry) => entry.quorum],
  ["minority", "without a quorum", (entry) => entry.no_quorum - entry.no_replica],
  ["lost", "without any replica", (entry) => entry.no_replica],
];

function availability(entry) {
  const { namespaces, replicas, partitions } = entry;
  const bar = draw("svg", { class: "stack", viewBox: `0 0 ${partitions} 1`, preserveAspectRatio: "none", "aria-hidden": "true" });
  const legend = make("span", "swatches");
  let x = 0;
  for (const [state, description, count] of PARTITION_STATES) {
    const width = count(entry);
    if (!width && state === "lost") continue;
    bar.append(draw("rect", { class: state, x, width, height: 1 }));
    legend.append(make("span", `${state}${width ? "" : " dim"}`, make(width ? "strong" : "span", "", number.format(width)), ` ${description}`));
    x += width;
  }
  const names = namespaces.length > 4 ? `${namespaces.length} namespaces` : namespaces.join(", ");
  const title = make("span", "", make("strong", "", names), make("span", "dim", ` · ${replicas} ${replicas === 1 ? "replica" : "replicas"}`));
  return make("figure", "", make("figcaption", "", title, legend), bar);
}

function certificate({ certificate_expires_s: expires }) {
  if (!expires) return "–";
  const left = expires * 1000 - Date.now();
  return left < 0 ? "expired" : `${duration(left)} left`;
}

function condition(member) {
  if (member.state !== "alive") return `${member.state === "failed" ? "down" : member.state} for ${duration(member.since_ms)}`;
  if (member.health !== "ok") return `storage ${member.health}`;
  return member.ready === false ? "not ready" : "alive";
}

function conditionSeverity(member) {
  if (member.state === "failed" || member.ready === false) return "critical";
  return condition(member) === "alive" ? "good" : "warning";
}

function memory({ memory_bytes: used, memory_limit_bytes: limit }) {
  return limit ? `${bytes(used)} (${percent(used / limit)})` : bytes(used);
}

function clockOffset({ state, clock_offset_ms: offset }) {
  return state !== "alive" || isMissing(offset) ? "–" : `${offset > 0 ? "+" : ""}${number.format(offset)} ms`;
}

// If a column has a `finding`, its cell is coloured by the severity of the member's health finding of that kind.
// The page therefore needs no thresholds of its own.
const MEMBER_COLUMNS = [
  { label: "Member", show: (member) => member.id },
  { label: "State", show: (member) => make("span", conditionSeverity(member), condition(member)) },
  { label: "Zone", show: (member) => member.zone.split("/").pop() || "–" },
  { label: "Version", show: (member) => member.version || "–" },
  { label: "Uptime", numeric: true, finding: "member_flaps", show: (member) => duration(isMissing(member.uptime_s) ? null : member.uptime_s * 1000) },
  { label: "Reads/s", numeric: true, help: "Keys read through this node, in the last minute or less", show: (member) => short(member.traffic?.gets_per_s) },
  { label: "Writes/s", numeric: true, help: "Keys written through this node, in the last minute or less", show: (member) => short(member.traffic?.puts_per_s) },
  { label: "Memory", numeric: true, finding: "memory_low", help: "The memory in use, and its share of the limit", show: memory },
  { label: "Records", numeric: true, help: "Keys and tombstones on this node", show: (member) => short(member.keys) },
  { label: "Size", numeric: true, show: (member) => bytes(member.bytes) },
  { label: "Disk free", numeric: true, finding: "disk_fills", show: (member) => percent(member.disk_free) },
  { label: "Share", numeric: true, help: "Partitions owned; 100% is the fair share for the node's weight", show: (member) => percent(member.share) },
  { label: "Hints", numeric: true, help: "Writes that this node keeps for nodes that missed them", show: (member) => make("span", member.hints ? "warning" : "", short(member.hints)) },
  { label: "Clock", numeric: true, finding: "clock_wrong", help: "The offset from the clock of the reporting node", show: clockOffset },
  { label: "Certificate", numeric: true, finding: "certificate_ends", show: certificate },
];

const SITE_COLUMNS = [
  { label: "Site", show: (lag) => lag.site },
  { label: "Behind site", show: (lag) => lag.behind },
  { label: "Round trip", numeric: true, help: "The shortest round trip between two nodes of the sites", show: roundTrip },
  { label: "Missing writes", numeric: true, help: "Writes that have not reached the site yet", show: missingWrites },
  { label: "Lag", numeric: true, help: "The age of the oldest write that the site may lack", show: lagTime },
];

function roundTrip({ rtt_us: rtt, writes }) {
  if (isMissing(rtt)) return isMissing(writes) ? make("span", "dim", "unknown") : make("span", "critical", "not connected");
  return `${short(millis(rtt))} ms`;
}

// The writes of a node that has failed or has not reported cannot be counted.
function missingWrites({ writes, oldest_ms: age, complete }) {
  if (complete && (writes || !age)) return short(writes);
  return writes ? `at least ${short(writes)}` : make("span", "dim", "unknown");
}

function lagTime({ oldest_ms: age, complete }) {
  if (!age) return complete ? "none" : make("span", "dim", "unknown");
  return make("span", age >= LAG_WARNING_MS && "warning", age < 1000 ? `${age} ms` : duration(age, true));
}

const NAMESPACE_COLUMNS = [
  { label: "Namespace", show: (namespace) => namespace.name },
  { label: "Replicas", show: (namespace) => namespace.n },
  { label: "Read level", show: (namespace) => namespace.r },
  { label: "Write level", show: (namespace) => namespace.w },
  { label: "Conflicts", show: (namespace) => (namespace.atomic ? "atomic" : namespace.conflict) },
  { label: "Default TTL", show: (namespace) => (namespace.ttl_ms ? duration(namespace.ttl_ms, true) : "none") },
  { label: "Rate limit per node", show: rateLimit },
  { label: "Usage and quota", show: quota },
  { label: "Eviction", show: (namespace) => namespace.eviction },
];

function quota(namespace) {
  const part = (used, max, format, unit) =>
    (used !== null || max !== null) && `${used === null ? "–" : format(used)}${max === null ? "" : ` of ${format(max)}`}${unit}`;
  const keys = part(namespace.keys, namespace.max_keys, (count) => number.format(count), " keys");
  return [keys, part(namespace.bytes, namespace.max_bytes, bytes, "")].filter(Boolean).join(", ") || "no quota";
}

function rateLimit({ requests_per_s: requests, bytes_per_s: size }) {
  return [requests && `${number.format(requests)} requests/s`, size && `${bytes(size)}/s`].filter(Boolean).join(", ") || "none";
}

// Fills a table. `findingsOf` returns the findings about an item, worst first. `groupOf` returns the heading under which
// an item is listed, if it has one.
function table(id, columns, items, findingsOf = () => [], groupOf = () => "") {
  const heading = ({ label, numeric, help }) => Object.assign(make("th", numeric && "number", label), help && { title: help });
  const row = (item) => {
    const findings = findingsOf(item);
    const cells = columns.map(({ label, numeric, finding: kind, show: content }) => {
      const severity = findings.find((found) => found.finding === kind)?.severity;
      const cell = make("td", numeric && "number", severity ? make("span", severity, content(item)) : content(item));
      cell.dataset.label = label;
      cell.classList.toggle("empty", cell.textContent === "–");
      return cell;
    });
    return make("tr", findings[0]?.severity, ...cells);
  };
  const group = (title) => {
    const head = make("tr", "group", Object.assign(make("th", "", title), { colSpan: columns.length, scope: "rowgroup" }));
    return make("tbody", "", ...(title ? [head] : []), ...items.filter((item) => groupOf(item) === title).map(row));
  };
  const titles = [...new Set(items.map(groupOf))].sort(collator.compare);
  find(id).replaceChildren(make("thead", "", make("tr", "", ...columns.map(heading))), ...titles.map(group));
}

let shown = null;

function members() {
  if (!shown) return;
  const findingsOf = (member) => shown.findings.filter(({ nodes }) => nodes.includes(member.id));
  const rank = (member) => ["critical", "warning", undefined].indexOf(findingsOf(member)[0]?.severity);
  const filter = find("filter").value.trim().toLowerCase();
  const matches = (member) => [member.id, member.zone, condition(member)].some((text) => text.toLowerCase().includes(filter));
  const list = shown.members.filter(matches).sort((a, b) => rank(a) - rank(b) || collator.compare(a.id, b.id));
  const siteOf = ({ site }) => {
    const all = shown.members.filter((member) => member.site === site);
    return `Site ${site}: ${all.filter((member) => member.state === "alive").length} of ${all.length} alive`;
  };
  table("members", MEMBER_COLUMNS, list, findingsOf, shown.site_links.length ? siteOf : undefined);
  find("none").hidden = list.length > 0;
  linkMatrix(list);
}

function linkCell(sender, receiver) {
  if (sender === receiver) return "–";
  const link = sender.links?.find(({ peer }) => peer === receiver.id);
  if (!link) return make("span", "dim", "unknown");
  const cell = make("span", link.lossy && "warning", `${short(millis(link.rtt_us))} ms, ${percent(link.loss)}`);
  cell.title = `Congestion window: ${bytes(link.window_bytes)}`;
  return cell;
}

// Shows the links between the first members of the list, which starts with those that have findings.
function linkMatrix(list) {
  const nodes = list.slice(0, MATRIX_MEMBERS_MAX).sort((a, b) => collator.compare(a.id, b.id));
  const column = (receiver) => ({ label: `To ${receiver.id}`, numeric: true, show: (sender) => linkCell(sender, receiver) });
  find("links").hidden = nodes.length < 2;
  find("links-note").textContent = nodes.length < list.length ? `The filter above selects other members than these ${nodes.length}.` : "";
  table("link-matrix", [{ label: "From", show: (sender) => sender.id }, ...nodes.map(column)], nodes);
}

function totals({ members: all, availability: entries }) {
  const alive = all.filter((member) => member.state === "alive").length;
  const reporting = all.filter((member) => !isMissing(member.keys));
  const sum = (read) => {
    const known = reporting.map(read).filter((value) => !isMissing(value));
    return known.length ? total(known) : null;
  };
  const scope = reporting.length < all.length ? `on ${reporting.length} of ${all.length} nodes` : "all replicas";
  const failures = sum((member) => member.traffic?.failures_per_s);
  const hints = sum((member) => member.hints);
  const ages = reporting.filter((member) => member.share !== null).map((member) => member.verified_ms);
  const compared = ages.length && !ages.includes(null) ? `${duration(Math.max(...ages))} ago` : "not yet";
  const outage = entries.some((entry) => entry.no_quorum) ? "critical" : "warning";

  // Each tile has a title, a value, a note and a severity.
  const tiles = [
    ["Members alive", `${alive} of ${all.length}`, "according to gossip", alive < all.length ? outage : "good"],
    ["Operations", `${short(sum(({ traffic }) => traffic && traffic.gets_per_s + traffic.puts_per_s))}/s`, "keys read or written"],
    ["Quorum failures", `${short(failures)}/s`, "too few replicas replied", failures > 0 && "critical"],
    ["Records", short(sum((member) => member.keys)), `${bytes(sum((member) => member.bytes))}, ${scope}`],
    ["Pending hints", short(hints), "missed writes to deliver", hints > 0 && "warning"],
    ["Replicas compared", compared, "oldest anti-entropy run"],
  ];
  const tile = ([name, value, note, severity]) => make("div", "", make("dt", "", name), make("dd", severity, value), make("dd", "dim", note));
  find("totals").replaceChildren(...tiles.map(tile));
}

// Summarizes the effect of the findings on clients.
function verdict({ findings, availability: entries }) {
  if (findings.some((found) => found.finding === "site_unreachable")) return ["critical", "Sites are cut off from each other"];
  if (entries.some((entry) => entry.no_quorum)) return ["critical", "Some keys have no quorum"];
  if (findings.some((found) => found.finding === "no_quorum")) return ["critical", "Some namespaces have no quorum"];
  if (entries.some((entry) => entry.quorum)) return ["warning", "Degraded: all keys have a quorum"];
  if (findings.length) return [findings[0].severity, `${findings.length} ${findings.length === 1 ? "finding" : "findings"}`];
  return ["good", "Healthy"];
}

function show(cluster) {
  shown = cluster;
  const { findings, tasks, hour } = cluster;
  const [severity, summary] = verdict(cluster);
  document.title = `${findings.length ? `(${findings.length}) ` : ""}${cluster.cluster} – DynamoMini`;
  find("cluster").textContent = cluster.cluster;
  find("seen").textContent = `reported by node ${cluster.node} at ${new Date().toLocaleTimeString()}`;
  find("verdict").className = `chip ${severity}`;
  find("verdict").textContent = summary;
  find("verdict").hidden = false;
  find("findings").hidden = !findings.length;
  find("finding-list").replaceChildren(...findings.map(finding));
  find("accepted").hidden = !cluster.accepted.length;
  find("accepted").textContent = `Accepted risks: ${cluster.accepted.map(({ what }) => what).join("; ")}.`;
  find("cut-note").hidden = !findings.some((found) => found.finding === "site_unreachable");
  find("tasks").hidden = !tasks.length;
  find("task-list").replaceChildren(...tasks.map(task));
  totals(cluster);
  find("availability").replaceChildren(...cluster.availability.map(availability));
  find("young").hidden = hour.length > 0;
  find("charts").hidden = !hour.length;
  // Each node keeps its own history, so the past load of a node disappears from the charts while that node is down.
  const absent = cluster.members.filter((member) => !isMissing(member.share) && !member.traffic).map((member) => member.id);
  find("charts-note").hidden = !hour.length || !absent.length;
  find("charts-note").textContent = `The charts omit the current and past load of nodes that do not respond: ${absent.join(", ")}.`;
  // Do not redraw the charts while the pointer is over them.
  if (hour.length && (!find("charts").matches(":hover") || !find("charts").childElementCount)) {
    find("charts").replaceChildren(...CHARTS.map((one) => chart(one, hour)));
  }
  members();
  find("sites").hidden = !cluster.site_links.length;
  table("site-lag", SITE_COLUMNS, cluster.site_links);
  table("namespaces", NAMESPACE_COLUMNS, cluster.namespaces);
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

find("filter").addEventListener("input", members);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
poll();
