// Polls /cluster, and shows the verdict, the findings and the totals. The verdict is never older than SILENCE_MAX_MS.

import { showCharts } from "./charts.js";
import { draw, find, keyed, make, update, updateNote } from "./dom.js";
import { bytes, duration, isMissing, latency, number, percent, plural, rate, short } from "./format.js";
import { isProblem, isUp, showTables } from "./tables.js";

const POLL_INTERVAL_MS = 2000;
// The time without a response after which the state of the cluster is unknown. It allows for the interval, and for the 2.5 s
// that the node waits for a silent member.
const SILENCE_MAX_MS = 8000;
// The time after which a request is repeated, because it may have been lost.
const REQUEST_TIMEOUT_MS = 15000;
// The share of failed or rejected requests from which the cluster is not called healthy.
const ERROR_SHARE_MIN = 0.01;

// Renders text in which backticks delimit commands.
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? make("code", "", part) : part));

function finding({ finding: kind, nodes, severity, what, evidence, remedy }) {
  const head = make("p", "", make("strong", "", what), make("span", "grade", severity));
  const item = make("li", severity, head, make("p", "dim", ...withCode(evidence)), make("p", "", "→ ", ...withCode(remedy)));
  return keyed(`${kind} ${nodes}`, item);
}

function task({ id, state, what, done, total, waits_for: waits }) {
  const bar = make("progress");
  // A progress bar without a value is shown as indeterminate.
  if (total > 0) [bar.max, bar.value] = [total, done];
  bar.setAttribute("aria-label", what);
  const progress = total > 0 ? `, ${Math.floor((100 * done) / total)}% done` : "";
  const more = waits.length ? `; waiting for: ${waits.join("; ")}` : "";
  return keyed(id, make("li", "", make("strong", "", what), bar, make("p", "dim", `${id}, ${state}${progress}${more}`)));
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
  const title = make("span", "", make("strong", "", names), make("span", "dim", ` · ${plural(replicas, "replica")}`));
  return make("figure", "", make("figcaption", "", title, legend), bar);
}

// Describes the oldest comparison that anti-entropy has made between two replicas.
function comparison(members) {
  const ages = members.filter((member) => member.reachable && !isMissing(member.share)).map((member) => member.verified_ms);
  if (!ages.length || ages.includes(null)) return "Not all replicas have been compared yet.";
  return `The oldest comparison of replicas was ${duration(Math.max(...ages))} ago.`;
}

// Adds up a figure of the members that have reported it. Returns null if none has.
function sum(members, read) {
  const known = members.map(read).filter((value) => !isMissing(value));
  return known.length ? known.reduce((total, value) => total + value) : null;
}

// Returns the recent requests with an outcome: their rate, their share of all requests (NaN if there were none), and whether
// that share matters.
function requests(members, outcome) {
  const perSecond = (name) => sum(members, (member) => member.traffic?.[`${name}_per_s`]);
  const share = perSecond(outcome) / (perSecond("served") + perSecond("failed") + perSecond("rejected"));
  return { perSecond: perSecond(outcome), share, isSignificant: share >= ERROR_SHARE_MIN };
}

function tiles({ members, latency: latencies, availability: entries }) {
  const tile = (name, value, note, severity) => make("div", "", make("dt", "", name), make("dd", severity, value), make("dd", "dim", note));
  const latencyTile = (name, { count, p50_us: median, p99_us: p99 }) => tile(name, latency(p99), count ? `median ${latency(median)}` : "no requests");
  const errorTile = (name, { perSecond, share, isSignificant }, severity) => {
    const part = share && !isSignificant ? `<${percent(ERROR_SHARE_MIN)}` : percent(share);
    return tile(name, rate(perSecond), Number.isNaN(share) ? "no requests" : `${part} of requests`, isSignificant && severity);
  };

  const up = members.filter(isUp).length;
  const outage = entries.some((entry) => entry.no_quorum) ? "critical" : "warning";
  const reporting = members.filter((member) => !isMissing(member.keys)).length;
  const scope = reporting < members.length ? `on ${plural(reporting, "node")}` : "in total";
  const hints = sum(members, (member) => member.hints);
  return [
    tile("Members up", `${up} of ${members.length}`, up < members.length ? `${members.length - up} unavailable` : "all responding", up < members.length ? outage : "good"),
    tile("Operations", rate(sum(members, ({ traffic }) => traffic && traffic.gets_per_s + traffic.puts_per_s)), "reads and writes"),
    latencyTile("Read p99", latencies.get),
    latencyTile("Write p99", latencies.put),
    errorTile("Failed", requests(members, "failed"), "critical"),
    errorTile("Rejected", requests(members, "rejected"), "warning"),
    tile("Records", short(sum(members, (member) => member.keys)), `${bytes(sum(members, (member) => member.bytes))} ${scope}`),
    tile("Pending hints", short(hints), "writes to deliver", hints > 0 && "warning"),
  ];
}

// Summarizes the effect on clients, as a severity and a text.
function verdict({ findings, members, availability: entries }) {
  const has = (kind) => findings.some((found) => found.finding === kind);
  if (has("site_unreachable")) return ["critical", "Sites are cut off from each other"];
  if (entries.some((entry) => entry.no_quorum)) return ["critical", "Some keys have no quorum"];
  if (has("no_quorum")) return ["critical", "Some namespaces have no quorum"];
  if (requests(members, "failed").isSignificant) return ["critical", "Recent requests failed"];
  if (entries.some((entry) => entry.quorum)) return ["warning", "Degraded: all keys have a quorum"];
  const problems = findings.filter(isProblem);
  if (problems.length) return [problems[0].severity, plural(problems.length, "finding")];
  // Gossip may know of a failure before the findings do, because the node caches them for a few seconds.
  if (!members.every(isUp)) return ["warning", "Not all members are up"];
  if (requests(members, "rejected").isSignificant) return ["warning", "Recent requests were rejected"];
  return ["good", "Healthy"];
}

function showVerdict(severity, text) {
  find("verdict").className = `chip ${severity}`;
  updateNote("verdict", text);
  document.title = [text, find("cluster").textContent, "DynamoMini"].filter(Boolean).join(" – ");
}

// The time of the data on the page, or null before the first response.
let shownAt = null;

function show(cluster) {
  const { findings, accepted, tasks } = cluster;
  update("cluster", cluster.cluster);
  updateNote("accepted", accepted.length ? `Accepted risks: ${accepted.map(({ what }) => what).join("; ")}.` : "");
  find("findings").hidden = !findings.length;
  update("finding-list", ...findings.map(finding));
  find("tasks").hidden = !tasks.length;
  update("task-list", ...tasks.map(task));
  update("totals", ...tiles(cluster));
  showCharts(cluster);
  find("cut-note").hidden = !findings.some((found) => found.finding === "site_unreachable");
  update("availability", ...cluster.availability.map(availability));
  update("compared", comparison(cluster.members));
  showTables(cluster);

  shownAt = new Date().toLocaleTimeString();
  update("seen", `reported by node ${cluster.node} at ${shownAt}`);
  find("main").hidden = false;
  find("main").classList.remove("stale");
  updateNote("notice", "");
  showVerdict(...verdict(cluster));
}

function showUnknown(reason) {
  find("main").classList.add("stale");
  updateNote("notice", `${reason} ${shownAt ? `The data below is from ${shownAt}. ` : ""}Retrying; every other node serves this page too.`);
  showVerdict("dim", "Unknown");
}

const showSilence = () => showUnknown("This node is not responding.");

// Returns the data for the page, or null after it has shown why there is none.
async function request() {
  try {
    const response = await fetch("cluster", { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    if (response.ok) return await response.json();
    showUnknown(`This node cannot report the state of the cluster: ${(await response.text()).trim()}.`);
  } catch {
    showSilence();
  }
  return null;
}

// A hidden tab polls too, because its title shows the verdict.
async function poll() {
  let silence = setTimeout(showSilence, SILENCE_MAX_MS);
  for (;;) {
    const cluster = await request();
    clearTimeout(silence);
    if (cluster) {
      silence = setTimeout(showSilence, SILENCE_MAX_MS);
      try {
        show(cluster);
      } catch (error) {
        showUnknown("The page failed to show the node's report; reload it if the node now runs another release.");
        reportError(error);
      }
    }
    await new Promise((done) => setTimeout(done, POLL_INTERVAL_MS));
  }
}

poll();
