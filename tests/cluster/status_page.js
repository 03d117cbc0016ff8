// Runs in the browser before the status page does, and provides the functions that the tests in status_page.rs call.

const one = (selector) => document.querySelector(selector);
const text = (selector) => one(selector)?.innerText ?? "";
const verdict = () => text("#verdict");
const cell = (table, row, label) => text(`#${table} [data-key="${row}"] [data-label="${label}"]`);
const rows = (table) => [...document.querySelectorAll(`#${table} [data-key]`)].map((row) => row.dataset.key).join();
const tile = (name) => [...document.querySelectorAll("#totals dt")].find((title) => title.innerText.startsWith(name)).nextSibling;

function filter(value) {
  one("#filter").value = value;
  one("#filter").dispatchEvent(new Event("input"));
}

// Returns a history whose samples have these rates of reads, oldest first. A real one would take minutes to collect.
function hourOf(...rates) {
  const latency = { count: 1, p50_us: 500, p99_us: 2000 };
  const rest = { puts_per_s: 0, scans_per_s: 0, failed_per_s: 0, rejected_per_s: 0, get: latency, put: latency };
  return rates.map((rate, index) => ({ ago_s: 30 * (rates.length - 1 - index), gets_per_s: rate, ...rest }));
}

// The fields that replace those in the node's responses.
let overrides = {};
// The verdict at 10 s after the latest response, or null before that time. Timers fire in order even on a busy machine.
let verdictAfterSilence = null;
let silence;

const parse = Response.prototype.json;
Response.prototype.json = async function () {
  const cluster = await parse.call(this);
  // The disk of the test machine may be almost full.
  cluster.findings = cluster.findings.filter(({ finding }) => finding !== "disk_fills");
  verdictAfterSilence = null;
  clearTimeout(silence);
  silence = setTimeout(() => (verdictAfterSilence = verdict()), 10000);
  return { ...cluster, ...overrides };
};
