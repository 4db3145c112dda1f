// The sections about the engines: their prompt tokens, as in the tables of `hearth status`.

import { chart } from "./chart.js";
import { card, command, element, meter, name, prose, small, table, tile, unknown } from "./elements.js";
import { count, duration, percent } from "./numbers.js";

const ALL_ENGINES = "All engines";
/** The address that `hearth` uses without `--addr`. */
const DEFAULT_ADDRESS = "127.0.0.1:7400";
/** The sources of prompt tokens, with their titles. */
const SOURCES = { engine: "From engines' caches", hearth: "From Hearth", computed: "Computed" };
/**
 * Shortest time over which the hit rate is averaged: a second less than six times `SAMPLE_INTERVAL` of `../history.rs`.
 * Over a shorter time, single requests make a hit rate jump.
 */
const SHARE_SPAN_MS = 29_000;

/** The causes of computed tokens: the field that counts each, its title, and what it means. */
const CAUSES = [
  { field: "not_stored", title: "Not stored", meaning: "New text, or evicted blocks." },
  { field: "unusable", title: "Stored but unusable", meaning: "A snapshot of the windows or states is missing." },
  { field: "cheaper_to_compute", title: "Cheaper to compute", meaning: "A load would have taken longer." },
  { field: "late_or_failed", title: "Late or failed", meaning: "A lookup or a load did not succeed in time." },
  { field: "not_allowed", title: "Not allowed to load", meaning: "Stored blocks could have changed the output." },
];

/** The commands with which to begin until an engine connects, with the flags that reach this node. */
export function firstSteps(cluster) {
  const { node_id: nodeId, has_tls: hasTls } = cluster.console;
  const address = cluster.nodes.find(({ node }) => node.node_id === nodeId)?.node.control_address ?? "HOST:PORT";
  // A shell would take the brackets of an IPv6 address for a pattern.
  const addressWord = address.startsWith("[") ? `'${address}'` : address;
  const addressFlag = address === DEFAULT_ADDRESS ? "" : ` --addr ${addressWord}`;
  const flags = (directory) => addressFlag + (hasTls ? ` --tls-dir "\${HEARTH_TLS_DIR:-${directory}}"` : "");

  let note = "The cluster is running, and no engine has connected yet.";
  if (hasTls) note += " Run the commands where `hearth certs issue` has created the directories `operator` and `engine`.";
  return card(
    { id: "first-steps", title: "Get started", note: prose(note), isWide: true },
    element(
      "ol.steps",
      {},
      step("Store a block", "It appears on this page within seconds.", `echo hi | hearth put - --ack host${flags("operator")}`),
      step("Connect an engine", "Starts vLLM or SGLang with Hearth.", `hearth run${flags("engine")} -- vllm serve MODEL`),
      step("Check the host", "Lists what limits the speed, with fixes.", `hearth doctor${flags("operator")}`),
    ),
  );
}

function step(title, text, commandLine) {
  return element("li", {}, element("h3", {}, title), element("p.muted", {}, text), command(commandLine));
}

/** Returns the share of a source in the prompt tokens; NaN if there are none, or if they are unknown. */
function sourceShare(tokens, source) {
  return tokens[`${source}_tokens`] / (tokens.engine_tokens + tokens.hearth_tokens + tokens.computed_tokens);
}

function isKnown(tokens) {
  return tokens.computed_tokens !== null;
}

function savedTime({ estimated_saved_ms: savedMs }) {
  return savedMs === null ? "not measured" : duration(savedMs / 1000);
}

/** Where the prompt tokens of all models came from, and the time that Hearth has saved. */
export function savings({ all_models: tokens, counted_for_ms: countedForMs, caveats }) {
  const heading = { id: "savings", title: "Prompt tokens", scope: ALL_ENGINES, isWide: true };
  if (!isKnown(tokens)) return card(heading, unknown(caveats.models ?? "no engine has reported to the current router"));

  const sourceTiles = [];
  for (const [source, title] of Object.entries(SOURCES)) {
    const share = sourceShare(tokens, source);
    const detail = tokens.hit_rate === null ? "No prompts yet" : `${percent(share)} of the prompt tokens`;
    const figure = count(tokens[`${source}_tokens`]);
    sourceTiles.push(tile({ id: `tokens-${source}`, title, figure, unit: "tokens", bar: meter(share), detail }));
  }
  const timeTile = tile({
    id: "time-saved",
    title: "Prefill time saved",
    figure: savedTime(tokens),
    unit: tokens.estimated_saved_ms === null ? "" : "estimated",
    detail: `Hit rate: ${percent(tokens.hit_rate)}`,
  });

  const note =
    countedForMs !== null &&
    `Counted for ${duration(countedForMs / 1000)}, plus the earlier tokens of the engines that were running then. ` +
      "A new router starts counting again.";
  return card({ ...heading, note }, element("dl.tiles", {}, sourceTiles, timeTile));
}

/** Returns a column whose cells say "unknown" for a model without a report. */
function tokenColumn(title, cell) {
  return { title, classes: ".number", cell: (model) => (isKnown(model) ? cell(model) : "unknown") };
}

/** The table of the models with the sources of their prompt tokens. */
export function models(rows) {
  const sourceColumns = Object.entries(SOURCES).map(([source, title]) =>
    tokenColumn(title, (model) => [count(model[`${source}_tokens`]), " ", small(percent(sourceShare(model, source)))]),
  );
  const columns = [
    { title: "Model", cell: modelNameCell },
    { title: "Engines", classes: ".number", cell: enginesCell },
    tokenColumn("Hit rate", (model) => percent(model.hit_rate)),
    ...sourceColumns,
    tokenColumn("Prefill saved", savedTime),
  ];
  return card(
    { id: "models", title: "Models", scope: ALL_ENGINES, isWide: true },
    table({ label: "Models", rows, columns, isWide: true }),
  );
}

/** The number of a model's engines, and how many of them do not share blocks. */
function enginesCell(model) {
  const states = [];
  if (model.alone_engines > 0) states.push(`${count(model.alone_engines)} alone`);
  if (model.off_engines > 0) states.push(`${count(model.off_engines)} off`);
  if (states.length === 0) return count(model.engines);
  return [count(model.engines), " ", small(`(${states.join(", ")})`)];
}

/** The name of a model, with its namespace unless that is the default one. */
function modelNameCell(model) {
  if (!model.namespace || model.namespace === "default") return name(model.name);
  return [name(model.name), small(name(model.namespace))];
}

/** The table of the causes of each model's computed tokens. With several models, a last row has the sums. */
export function causes({ models: servedModels, all_models: allModels }) {
  const rows = servedModels.length > 1 ? [...servedModels, { name: "All models", ...allModels }] : servedModels;
  const causeColumns = CAUSES.map(({ field, title }) =>
    tokenColumn(title, ({ computed_tokens: computed, computed_tokens_by_cause: byCause }) => [
      count(byCause[field]),
      " ",
      small(percent(byCause[field] / computed)),
    ]),
  );
  const meanings = CAUSES.map(({ title, meaning }) => element("li", {}, small(element("strong", {}, `${title}: `), meaning)));
  return card(
    { id: "causes", title: "Why engines compute tokens", scope: ALL_ENGINES, isWide: true },
    table({
      label: "Causes of computed tokens",
      rows,
      columns: [{ title: "Model", cell: modelNameCell }, ...causeColumns],
      isWide: true,
    }),
    element("ul.meanings", {}, meanings),
  );
}

/** Returns the name in the history of the counter of the prompt tokens from one of `SOURCES`. */
function tokenCounter(source) {
  return `hearth_router_prompt_tokens_total:${source}`;
}

/** The chart of the share of prompt tokens that came from any cache, and from Hearth. */
export function hitRate(history, nowMs, hasRouter) {
  const allCounters = Object.keys(SOURCES).map(tokenCounter);
  const hitCounters = [tokenCounter("engine"), tokenCounter("hearth")];
  const hearthCounters = [tokenCounter("hearth")];
  const isIdle = allCounters.every((counter) => history.increase(counter) === 0);
  const idleText = hasRouter ? "The current router has counted no prompts in this time" : "Unknown without a router";
  return card(
    {
      id: "hit-rate",
      title: "Hit rate",
      scope: ALL_ENGINES,
      note: "Share of the prompt tokens that were not computed, over 30 seconds.",
    },
    chart({
      id: "hit-rate",
      label: "Hit rate",
      history,
      nowMs,
      format: percent,
      formatTick: (share) => `${100 * share}%`,
      top: () => 1,
      series: [
        { label: "Hit rate", at: (index) => history.share(hitCounters, allCounters, index, SHARE_SPAN_MS) },
        { label: "From Hearth", at: (index) => history.share(hearthCounters, allCounters, index, SHARE_SPAN_MS) },
      ],
      empty: isIdle && idleText,
    }),
  );
}
