// Fills the tables of members, links, sites and namespaces.

import { find, keyed, make, update, updateNote } from "./dom.js";
import { bytes, duration, isMissing, latency, number, percent, short } from "./format.js";

// A lag between sites is highlighted from this age on.
const LAG_WARNING_MS = 10000;
// The largest number of members in the matrix of links.
const MATRIX_MEMBERS_MAX = 12;

const collator = new Intl.Collator("en", { numeric: true });
const byName = (a, b) => collator.compare(a.id, b.id);
const unknown = () => make("span", "dim", "unknown");

// Checks whether a member is alive in gossip and has not failed to report. A node that waits to join is not asked.
export const isUp = (member) => member.state === "alive" && member.reachable !== false;

// A note does not affect the verdict.
export const isProblem = (finding) => finding.severity !== "note";

const STATE_CLASSES = { up: "good", joining: "blue", leaving: "blue", removed: "blue", down: "critical" };

// Returns the severity and the description of a member's state.
function state({ status, state: liveness, ready, since_ms: since }) {
  const severity = STATE_CLASSES[status] ?? (ready === false ? "critical" : "warning");
  return [severity, liveness === "alive" || status === "removed" ? status : `${status} for ${duration(since)}`];
}

function certificate({ certificate_expires_s: expires }) {
  if (!expires) return "–";
  const left = expires * 1000 - Date.now();
  return left < 0 ? "expired" : `${duration(left)} left`;
}

function memory({ memory_bytes: used, memory_limit_bytes: limit }) {
  return limit ? `${bytes(used)} (${percent(used / limit)})` : bytes(used);
}

function clockOffset({ state, clock_offset_ms: offset }) {
  return state !== "alive" || isMissing(offset) ? "–" : `${offset > 0 ? "+" : ""}${number.format(offset)} ms`;
}

// If a column has a `finding`, its cell is coloured by the severity of the member's health finding of that kind.
// The columns therefore need no thresholds of their own.
const MEMBER_COLUMNS = [
  { label: "Member", show: (member) => member.id },
  { label: "State", show: (member) => make("span", ...state(member)) },
  { label: "Zone", show: (member) => member.zone.split("/").pop() || "–" },
  { label: "Version", show: (member) => member.version || "–" },
  { label: "Uptime", numeric: true, finding: "member_flaps", show: (member) => duration(isMissing(member.uptime_s) ? null : member.uptime_s * 1000) },
  { label: "Reads/s", numeric: true, help: "Keys read through this node, on average over the last 30 to 60 seconds", show: (member) => short(member.traffic?.gets_per_s) },
  { label: "Writes/s", numeric: true, help: "Keys written through this node in the same time", show: (member) => short(member.traffic?.puts_per_s) },
  { label: "Memory", numeric: true, finding: "memory_low", help: "The memory of the node's process, and its share of the limit. A Redis server that stores the data is not included", show: memory },
  { label: "Records", numeric: true, help: "Keys and tombstones on this node", show: (member) => short(member.keys) },
  { label: "Size", numeric: true, help: "The size of the store, as its engine reports it", show: (member) => bytes(member.bytes) },
  { label: "Disk free", numeric: true, finding: "disk_fills", show: (member) => percent(member.disk_free) },
  { label: "Share", numeric: true, help: "Partitions owned; 100% is the fair share for the node's weight", show: (member) => percent(member.share) },
  { label: "Hints", numeric: true, help: "Writes that this node keeps for nodes that missed them", show: (member) => make("span", member.hints ? "warning" : "", short(member.hints)) },
  { label: "Clock", numeric: true, finding: "clock_wrong", help: "The offset from the median of the members' clocks", show: clockOffset },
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
  if (isMissing(rtt)) return isMissing(writes) ? unknown() : make("span", "critical", "not connected");
  return latency(rtt);
}

// The writes of a node that has failed or has not reported cannot be counted.
function missingWrites({ writes, oldest_ms: age, complete }) {
  if (complete && (writes || !age)) return short(writes);
  return writes ? `at least ${short(writes)}` : unknown();
}

function lagTime({ oldest_ms: age, complete }) {
  if (!age) return complete ? "none" : unknown();
  return make("span", age >= LAG_WARNING_MS && "warning", age < 1000 ? `${age} ms` : duration(age, true));
}

const NAMESPACE_COLUMNS = [
  { label: "Namespace", show: (namespace) => namespace.name },
  { label: "Keys", numeric: true, help: "Live keys. ≈ marks an estimate: some replicas have not been counted or differ, or keys may have expired in the last minutes. A node starts counting 10 seconds after its start", show: ({ size }) => estimate(size, number.format(size?.keys)) },
  { label: "Size", numeric: true, help: "The size of one copy, including metadata and tombstones", show: ({ size }) => estimate(size, bytes(size?.bytes)) },
  { label: "Quota", help: "The estimated share in use. A quota counts only live keys and their values", show: quota },
  { label: "Eviction", show: (namespace) => namespace.eviction },
  { label: "Rate limit per node", show: rateLimit },
  { label: "Replicas", numeric: true, help: "The number of copies in each site", show: (namespace) => namespace.n },
  { label: "Read level", show: (namespace) => namespace.r },
  { label: "Write level", show: (namespace) => namespace.w },
  { label: "Conflicts", show: (namespace) => (namespace.atomic ? "atomic" : namespace.conflict) },
  { label: "Default TTL", show: (namespace) => (namespace.ttl_ms ? duration(namespace.ttl_ms, true) : "none") },
];

function estimate(size, text) {
  return size ? `${size.estimate ? "≈ " : ""}${text}` : unknown();
}

// Lists the limits that are set, one on each line.
function limits(...texts) {
  const lines = texts.filter(Boolean).map((text) => make("div", "", text));
  return lines.length ? make("div", "", ...lines) : "none";
}

function quota({ keys, max_keys: maxKeys, bytes: size, max_bytes: maxSize }) {
  const share = (used, max) => (isMissing(used) ? "" : `${percent(used / max)} of `);
  return limits(maxKeys && `${share(keys, maxKeys)}${number.format(maxKeys)} keys`, maxSize && `${share(size, maxSize)}${bytes(maxSize)}`);
}

function rateLimit({ requests_per_s: requests, bytes_per_s: size }) {
  return limits(requests && `${number.format(requests)} ${requests === 1 ? "request" : "requests"}/s`, size && `${bytes(size)}/s`);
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
    return keyed(cells[0].textContent, make("tr", findings[0]?.severity, ...cells));
  };
  const group = (title) => {
    const head = make("tr", "group", Object.assign(make("th", "", title), { colSpan: columns.length, scope: "rowgroup" }));
    return make("tbody", "", ...(title ? [head] : []), ...items.filter((item) => groupOf(item) === title).map(row));
  };
  const titles = [...new Set(items.map(groupOf))].sort(collator.compare);
  update(id, make("thead", "", make("tr", "", ...columns.map(heading))), ...titles.map(group));
}

// Lists the help for the columns below a table, where it needs no mouse.
function explain(id, columns) {
  const entries = columns.filter(({ help }) => help).flatMap(({ label, help }) => [make("dt", "", label), make("dd", "", `${help}.`)]);
  update(id, make("summary", "", "About the columns"), make("dl", "", ...entries));
}

// Checks whether the filter is a part of a member's name or zone, or the start of a word for its state.
function matches(member, filter) {
  const states = [...member.status.split(" "), member.status, isUp(member) ? "up" : ""];
  return `${member.id} ${member.zone}`.toLowerCase().includes(filter) || states.some((text) => text.startsWith(filter));
}

function showMembers({ members, findings, merged, site_links: siteLinks }) {
  const problems = [...findings, ...merged].filter(isProblem);
  const findingsOf = (member) => problems.filter(({ nodes }) => nodes.includes(member.id));
  const rank = (member) => ["critical", "warning", undefined].indexOf(findingsOf(member)[0]?.severity);
  const sorted = [...members].sort((a, b) => rank(a) - rank(b) || byName(a, b));
  const filter = find("filter").value.trim().toLowerCase();
  const selected = sorted.filter((member) => matches(member, filter));
  const siteOf = ({ site }) => {
    const all = members.filter((member) => member.site === site);
    return `Site ${site}: ${all.filter(isUp).length} of ${all.length} up`;
  };
  table("members", MEMBER_COLUMNS, selected, findingsOf, siteLinks.length ? siteOf : undefined);
  find("none").hidden = selected.length > 0;
  showLinks(selected, sorted);
}

function linkCell(sender, receiver) {
  if (sender === receiver) return "–";
  const link = sender.links?.find(({ peer }) => peer === receiver.id);
  if (!link) return unknown();
  const cell = make("span", link.lossy && "warning", `${latency(link.rtt_us)}, ${percent(link.loss)}`);
  cell.title = `Congestion window: ${bytes(link.window_bytes)}`;
  return cell;
}

// Shows the links from the selected members to all members. In a large cluster, the first ones of both lists are shown.
function showLinks(selected, all) {
  const first = (members) => [...new Set(members)].slice(0, MATRIX_MEMBERS_MAX).sort(byName);
  const column = (receiver) => ({ label: `To ${receiver.id}`, numeric: true, show: (sender) => linkCell(sender, receiver) });
  find("links").hidden = !selected.length || all.length < 2;
  updateNote("links-note", all.length > MATRIX_MEMBERS_MAX ? `At most ${MATRIX_MEMBERS_MAX} members are shown; the filter selects others.` : "");
  table("link-matrix", [{ label: "From", show: (sender) => sender.id }, ...first([...selected, ...all]).map(column)], first(selected));
}

export function showTables(cluster) {
  showMembers(cluster);
  find("filter").oninput = () => showMembers(cluster);
  find("sites").hidden = !cluster.site_links.length;
  table("site-lag", SITE_COLUMNS, cluster.site_links);
  table("namespaces", NAMESPACE_COLUMNS, cluster.namespaces);
}

explain("members-help", MEMBER_COLUMNS);
explain("sites-help", SITE_COLUMNS);
explain("namespaces-help", NAMESPACE_COLUMNS);
