// Entry point: requests the status at intervals, and connects the controls.

import { followCursors } from "./chart.js";
import { command, element, prose, update } from "./elements.js";
import { History, clock, duration, plural } from "./numbers.js";
import { connectionProblem, findingProblem } from "./problems.js";
import { explanation, reasonTitle, sections, storedBlocks } from "./sections.js";

const REFRESH_MS = 2_000;
const REQUEST_TIMEOUT_MS = 5_000;
/** Answers of a node over which its rates are averaged. */
const RATE_ANSWERS_MAX = 6;

const byId = (id) => document.getElementById(id);

/** The latest status, and when it arrived. It stays on the page while requests fail. */
let latest = null;
/** The error of the latest request. */
let failure = null;
let isPaused = false;
/** The latest answers of each node, oldest first. */
let answers = new Map();

async function request(path) {
  const response = await fetch(`console/${path}`, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  if (!response.ok)
    throw Object.assign(new Error((await response.text()) || response.statusText), { status: response.status });
  return response.json();
}

async function refresh() {
  const result = await request("status").catch((error) => error);
  if (isPaused) return;
  failure = result instanceof Error ? result : null;
  if (!failure) {
    latest = { status: result, atMs: Date.now() };
    answers = new Map(
      (result.cluster?.nodes ?? [])
        .filter(({ status }) => status)
        .map(({ id, status }) => {
          // After a restart, the counters of a node begin at zero.
          const earlier = (answers.get(id) ?? []).filter((_, index, all) => all.at(-1).uptime_ms <= status.uptime_ms);
          return [id, [...earlier, status].slice(-RATE_ANSWERS_MAX)];
        }),
    );
  }
  render();
}

function nodeRates() {
  const rates = new Map();
  for (const [id, list] of answers) {
    const rate = (value) =>
      (1000 * (value(list.at(-1)) - value(list[0]))) / (list.at(-1).uptime_ms - list[0].uptime_ms);
    const [hostReads, nvmeReads, writes] = [({ host }) => host.gets, ({ nvme }) => nvme.gets, ({ puts }) => puts].map(
      rate,
    );
    if (Number.isFinite(writes)) rates.set(id, { hostReads, reads: hostReads + nvmeReads, writes });
  }
  return rates;
}

function render() {
  if (!latest && !failure) return;
  const history = latest && new History(latest.status.history);
  renderHealth(failure ? [connectionProblem(failure)] : latest.status.findings.map(findingProblem));
  if (!latest) return;
  const { status, atMs } = latest;
  const { cluster, version } = status;
  update(
    byId("identity"),
    cluster && ["Node ", element("strong", {}, cluster.node_name), ` · cluster ${cluster.name} · `],
    `version ${version}`,
  );
  update(byId("updated"), `${isPaused ? "Paused at" : failure ? "Last update" : "Updated"} ${clock(atMs)}`);
  byId("sections").classList.toggle("stale", failure !== null);
  update(byId("sections"), sections(status, history, nodeRates(), atMs));
}

function renderHealth(problems) {
  const cluster = latest?.status.cluster;
  const verdict = failure
    ? "No current data"
    : problems.length > 0
      ? plural(problems.length, "problem")
      : "No problems";
  const tone = ({ isError }) => (isError ? "error" : "warning");
  document.title = [problems.length > 0 && verdict, cluster?.node_name, "Hearth"].filter(Boolean).join(" · ");
  byId("verdict").className = problems.length > 0 ? tone(problems[0]) : "good";
  update(byId("verdict"), verdict);
  update(
    byId("summary"),
    failure
      ? latest && `The numbers below are ${duration((Date.now() - latest.atMs) / 1000)} old.`
      : cluster &&
          `${plural(cluster.nodes.length, "node")} · ${plural(storedBlocks(cluster), "block")} · policy: ${plural(cluster.replicas, "replica")}`,
  );
  byId("problems").hidden = problems.length === 0;
  update(
    byId("problems"),
    problems.map((problem) =>
      element(
        `li.${tone(problem)}`,
        {},
        element("span.state", {}, problem.isError ? "Error" : "Warning"),
        element("div", {}, element("h3", {}, problem.title), element("p.muted", {}, problem.detail)),
        element(
          "p",
          {},
          element("strong", {}, "Fix: "),
          prose(problem.fix),
          problem.command && command(problem.command),
        ),
      ),
    ),
  );
}

async function explain(reason) {
  const { router } = latest.status;
  const example = router.misses.find(({ miss }) => miss.reason === reason);
  const show = (answer) => update(byId("explanation-body"), explanation(router, example, answer));
  update(byId("explanation-title"), `Latest miss: ${reasonTitle(reason).toLowerCase()}`);
  byId("explanation").dataset.reason = reason;
  show(null);
  byId("explanation").showModal();
  const answer = await request(`explain?reason=${reason}`).catch((error) => error);
  if (byId("explanation").dataset.reason === reason) show(answer);
}

/** The theme is that of the system, until the viewer chooses the other one. */
function followTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)");
  const systemTheme = () => (system.matches ? "dark" : "light");
  const isDark = () => (localStorage.getItem("theme") ?? systemTheme()) === "dark";
  const apply = () => {
    document.documentElement.dataset.theme = isDark() ? "dark" : "light";
    update(byId("theme"), isDark() ? "Light theme" : "Dark theme");
  };
  byId("theme").addEventListener("click", () => {
    const other = isDark() ? "light" : "dark";
    if (other === systemTheme()) localStorage.removeItem("theme");
    else localStorage.setItem("theme", other);
    apply();
  });
  system.addEventListener("change", apply);
  apply();
}

async function poll() {
  try {
    // A hidden tab causes no load.
    if (!isPaused && !(document.hidden && latest)) await refresh();
  } finally {
    setTimeout(poll, REFRESH_MS);
  }
}

poll();
followCursors(render);
byId("sections").addEventListener("click", ({ target }) => target.dataset.explain && explain(target.dataset.explain));
byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  update(byId("pause"), isPaused ? "Resume" : "Pause");
  render();
});
followTheme();
