// Entry point: requests the status at intervals, and connects the controls.

import { followCursors } from "./chart.js";
import { command, element, paragraph, prose, update } from "./elements.js";
import { History, clock, duration, plural } from "./numbers.js";
import { connectionProblem, findingProblem } from "./problems.js";
import { explanation, reasonTitle } from "./routing.js";
import { sections } from "./sections.js";

/**
 * Pause between two requests for the status. It has to stay below `IDLE_TIMEOUT` of `../cluster_view.rs`, after which
 * the node assumes that it has no viewer, and drops the answers of the other nodes.
 */
const REFRESH_MS = 2_000;
/**
 * Time after which the page abandons a request. It has to exceed `EXPLAIN_TIMEOUT` of the router, for which the node
 * waits for other nodes before it answers with an explanation.
 */
const REQUEST_TIMEOUT_MS = 5_000;
/** Answers of a node over which its rates are averaged. */
const RATE_ANSWERS_MAX = 6;

/** Whether the viewer's system has a dark theme. */
const darkSystemTheme = matchMedia("(prefers-color-scheme: dark)");

/** The latest status, and when it arrived. It stays on the page while requests fail. */
let latest = null;
/** The error of the latest request. */
let failure = null;
let isPaused = false;
/** The latest answers of each node by its id, oldest first. */
let answersByNode = new Map();

function byId(id) {
  return document.getElementById(id);
}

/** Returns the JSON of a path of the console. If the node refuses the request, the error has the HTTP `status`. */
async function request(path) {
  const response = await fetch(`console/${path}`, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  if (response.ok) return response.json();

  const body = await response.text();
  const error = new Error(body || response.statusText);
  error.status = response.status;
  throw error;
}

/** Requests the status, and shows it or the failure of the request. */
async function refresh() {
  const result = await request("status").catch((error) => error);
  // The viewer may have paused the page during the request.
  if (isPaused) return;

  if (result instanceof Error) {
    failure = result;
  } else {
    failure = null;
    latest = { status: result, atMs: Date.now() };
    recordAnswers(result.cluster?.nodes ?? []);
  }
  render();
}

/** Adds the answer of each node to its earlier ones. A node without an answer loses its earlier ones. */
function recordAnswers(nodes) {
  const updated = new Map();
  for (const status of nodes.filter(({ store }) => store)) {
    const id = status.node.node_id;
    const earlier = answersByNode.get(id) ?? [];
    // After a restart, the counters of a node begin at zero.
    const hasRestarted = earlier.length > 0 && status.uptime_ms < earlier.at(-1).uptime_ms;
    const answers = hasRestarted ? [status] : [...earlier, status];
    updated.set(id, answers.slice(-RATE_ANSWERS_MAX));
  }
  answersByNode = updated;
}

/** Returns the reads and writes per second of each node by its id, between its oldest and its newest answer. */
function nodeRates() {
  const rates = new Map();
  for (const [id, answers] of answersByNode) {
    const oldest = answers[0];
    const newest = answers.at(-1);
    const elapsedMs = newest.uptime_ms - oldest.uptime_ms;
    // A rate needs two different answers.
    if (elapsedMs === 0) continue;

    const hostReads = (1000 * (newest.store.gets_host - oldest.store.gets_host)) / elapsedMs;
    const reads = (1000 * (newest.hits - oldest.hits)) / elapsedMs;
    const writes = (1000 * (newest.store.puts - oldest.store.puts)) / elapsedMs;
    rates.set(id, { hostReads, reads, writes });
  }
  return rates;
}

/** Updates the whole page from the latest status and the latest failure. */
function render() {
  if (failure) renderHealth([connectionProblem(failure)]);
  else if (latest) renderHealth(latest.status.findings.map(findingProblem));
  if (!latest) return;

  const { status, atMs } = latest;
  const { cluster, version } = status;
  update(
    byId("identity"),
    cluster && ["Node ", element("strong", {}, cluster.console.node_name), ` · cluster ${cluster.console.cluster_name} · `],
    `version ${version}`,
  );
  update(byId("updated"), `${updateLabel()} ${clock(atMs)}`);

  byId("sections").classList.toggle("stale", failure !== null);
  update(byId("sections"), sections(status, new History(status.history), nodeRates(), atMs));
}

/** Returns the words before the time of the latest status. */
function updateLabel() {
  if (isPaused) return "Paused at";
  if (failure) return "Last update";
  return "Updated";
}

/** Shows the problems with a verdict, which is also in the title of the tab. The first problem sets its colour. */
function renderHealth(problems) {
  const hasProblems = problems.length > 0;
  const verdict = verdictText(problems);
  const nodeName = latest?.status.cluster?.console.node_name;

  const titleParts = [];
  if (hasProblems) titleParts.push(verdict);
  if (nodeName) titleParts.push(nodeName);
  titleParts.push("Hearth");
  document.title = titleParts.join(" · ");

  byId("verdict").className = hasProblems ? problemTone(problems[0]) : "good";
  update(byId("verdict"), verdict);
  update(byId("summary"), summaryText());
  byId("problems").hidden = !hasProblems;
  update(byId("problems"), problems.map(problemItem));
}

function verdictText(problems) {
  if (failure) return "No current data";
  if (problems.length > 0) return plural(problems.length, "problem");
  return "No problems";
}

/** Returns the size of the cluster, or the age of the numbers while requests fail. It is null if neither is known. */
function summaryText() {
  if (!latest) return null;
  if (failure) {
    const ageSeconds = (Date.now() - latest.atMs) / 1000;
    return `The numbers below are ${duration(ageSeconds)} old.`;
  }

  const { cluster } = latest.status;
  if (!cluster) return null;
  const nodes = plural(cluster.console.member_count, "node");
  let blocks = cluster.blocks === null ? "number of blocks unknown" : plural(cluster.blocks, "block");
  if (cluster.caveats.blocks) blocks += ` (${cluster.caveats.blocks})`;
  return `${nodes} · ${blocks} · policy: ${plural(cluster.console.replicas, "replica")}`;
}

function problemTone(problem) {
  return problem.isError ? "error" : "warning";
}

function problemItem(problem) {
  const level = element("span.state", {}, problem.isError ? "Error" : "Warning");
  const description = element("div", {}, element("h3", {}, problem.title), element("p.muted", {}, problem.detail));
  const fix = paragraph(
    element("strong", {}, "Fix: "),
    prose(problem.fix),
    problem.command && command(problem.command),
  );
  return element(`li.${problemTone(problem)}`, {}, level, description, fix);
}

/** Opens the dialog for the latest miss with this reason, and completes it when the node has explained that miss. */
async function explain(reason) {
  const { router } = latest.status;
  const example = router.misses.find(({ miss }) => miss.reason === reason);
  const dialog = byId("explanation");
  update(byId("explanation-title"), `Latest miss: ${reasonTitle(reason).toLowerCase()}`);
  dialog.dataset.reason = reason;
  update(byId("explanation-body"), explanation(router, example, null));
  dialog.showModal();

  const answer = await request(`explain?reason=${reason}`).catch((error) => error);
  // The viewer may have opened the dialog for another reason during the request.
  if (dialog.dataset.reason !== reason) return;
  update(byId("explanation-body"), explanation(router, example, answer));
}

function systemTheme() {
  return darkSystemTheme.matches ? "dark" : "light";
}

/** The theme is that of the system, until the viewer chooses the other one. */
function isDark() {
  const theme = localStorage.getItem("theme") ?? systemTheme();
  return theme === "dark";
}

/** Gives the page its current theme, and the button the name of the other one. */
function applyTheme() {
  document.documentElement.dataset.theme = isDark() ? "dark" : "light";
  update(byId("theme"), isDark() ? "Light theme" : "Dark theme");
}

/** Switches to the other theme. If that is the system's theme, the page follows the system again. */
function toggleTheme() {
  const otherTheme = isDark() ? "light" : "dark";
  if (otherTheme === systemTheme()) localStorage.removeItem("theme");
  else localStorage.setItem("theme", otherTheme);
  applyTheme();
}

function togglePause() {
  isPaused = !isPaused;
  update(byId("pause"), isPaused ? "Resume" : "Pause");
  render();
}

/** Refreshes the page, and schedules the next refresh even if this one throws. */
async function poll() {
  try {
    // After its first status, a hidden tab causes no load.
    const isIdle = document.hidden && latest !== null;
    if (!isPaused && !isIdle) await refresh();
  } finally {
    setTimeout(poll, REFRESH_MS);
  }
}

poll();
followCursors(render);
byId("sections").addEventListener("click", ({ target }) => {
  const reason = target.dataset.explain;
  if (reason) explain(reason);
});
byId("pause").addEventListener("click", togglePause);
byId("theme").addEventListener("click", toggleTheme);
darkSystemTheme.addEventListener("change", applyTheme);
applyTheme();
