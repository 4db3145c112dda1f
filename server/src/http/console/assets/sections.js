// The sections of the page, each as a function of the status.

import { chart, shareChart } from "./chart.js";
import { card, command, element, gauge, meter, name, paragraph, prose, small, table } from "./elements.js";
import { bytes, clock, count, decimal, duration, percent, plural, sum } from "./numbers.js";

const ALL_NODES = "All nodes";
const ALL_ENGINES = "All engines";
const THIS_NODE = "This node only";
const ROUTER = "Router";
const ROUTER_AND_NODE = "Router and this node";
/** The address that `hearth` uses without `--addr`. */
const DEFAULT_ADDRESS = "127.0.0.1:7400";
/** The sources of prompt tokens, with their titles. */
const SOURCES = { engine: "From engines' caches", hearth: "From Hearth", computed: "Computed" };
/**
 * Shortest time over which the throughput is averaged. It is a second less than two times `SAMPLE_INTERVAL` of
 * `../history.rs`, so two intervals suffice even if they were slightly short.
 */
const RATE_SPAN_MS = 9_000;
/**
 * Shortest time over which the hit rate is averaged: a second less than six intervals between samples. It is longer than
 * `RATE_SPAN_MS`, because single requests make a hit rate jump.
 */
const SHARE_SPAN_MS = 29_000;

/** The class that colours each state of a node. */
const STATE_TONES = { Up: "good", Draining: "second", Unreachable: "warning", Down: "error" };

/** The title of each reason for a miss, and what it means or what helps. */
const REASONS = {
  never_stored: { title: "Never stored", advice: "New text, such as the latest turn. This is normal." },
  evicted: { title: "Evicted", advice: "Add capacity, or raise the priority with `hearth retain`." },
  expired: { title: "Expired", advice: "The retention time ended. Request a longer one." },
  node_down: { title: "Node down", advice: "Start the node, or keep two replicas." },
  state_lost: { title: "State lost", advice: "An engine or node restarted, or its events were lost." },
  layout_differs: { title: "Other layout", advice: "Give all engines the same block size and adapter." },
  namespace_differs: { title: "Other tenant", advice: "Tenants do not share blocks." },
  parent_missing: { title: "Earlier block missing", advice: "The block is stored, but one before it is not." },
  corrupt: { title: "Corrupt", advice: "The checksum was wrong. Check the disk." },
  deleted: { title: "Deleted", advice: "A client removed the block, or an engine cleared its cache." },
};

/** The causes of computed tokens: the field that counts each, its title, and what it means. */
const CAUSES = [
  { field: "not_stored", title: "Not stored", meaning: "New text, or evicted blocks." },
  { field: "unusable", title: "Stored but unusable", meaning: "A checkpoint of the windows or states is missing." },
  { field: "cheaper_to_compute", title: "Cheaper to compute", meaning: "A load would have taken longer." },
  { field: "late_or_failed", title: "Late or failed", meaning: "A lookup or a load did not succeed in time." },
  { field: "not_allowed", title: "Not allowed to load", meaning: "Stored blocks could have changed the answer." },
];

export function reasonTitle(reason) {
  return REASONS[reason]?.title ?? reason;
}

/** Returns the number of blocks in the directory of a cluster. */
export function storedBlocks(cluster) {
  return sum(cluster.groups, (group) => group.blocks);
}

/** Returns all sections. `rates` has the reads and writes per second of each node, by its id. */
export function sections(status, history, rates, nowMs) {
  const { cluster, router } = status;
  if (!cluster) return [];

  const servedModels = status.models.filter((model) => !model.is_alias);
  const hasRouting = servedModels.length > 0 || Object.keys(router.workers).length > 0;
  const hasHadPuts = cluster.nodes.some((node) => node.status?.puts > 0);
  const isInUse = hasRouting || hasHadPuts || storedBlocks(cluster) > 0;

  const cards = [];
  if (isInUse) cards.push(savings(servedModels));
  else if (!status.not_ready) cards.push(firstSteps(cluster));
  cards.push(overview(cluster, rates), nodes(cluster, rates));
  if (cluster.namespaces?.largest.some((usage) => usage.name !== "default")) cards.push(tenants(cluster.namespaces));
  if (cluster.progress) cards.push(transfers(cluster));
  cards.push(hitRate(history, nowMs), throughput(history, nowMs));
  if (isInUse) cards.push(capacityCurve(cluster.hit_rates));
  cards.push(hasRouting ? models(servedModels, router) : withoutRouting());
  cards.push(misses(router, history));
  if (promptTokens(servedModels).computed > 0) cards.push(causes(servedModels));
  if (hasRouting) cards.push(prefixes(router), sessions(router));
  return cards;
}

/** The commands with which to begin on an unused cluster, with the flags that reach this node. */
function firstSteps(cluster) {
  const thisNode = cluster.nodes.find((node) => node.id === cluster.node_id);
  const address = thisNode?.address ?? "HOST:PORT";
  let flags = "";
  if (address !== DEFAULT_ADDRESS) flags += ` --addr ${address}`;
  if (cluster.certificate) flags += " --tls-dir DIR";

  return card(
    { id: "first-steps", title: "Get started", note: "The cluster is running, and has no blocks yet.", isWide: true },
    element(
      "ol.steps",
      {},
      step("Store a block", "It appears on this page within seconds.", `echo hi | hearth put - --ack host${flags}`),
      step("Connect an engine", "Starts vLLM or SGLang with Hearth.", `hearth run${flags} -- vllm serve MODEL`),
      step("Check the host", "Lists what limits the speed, with fixes.", `hearth doctor${flags}`),
    ),
  );
}

function step(title, text, commandLine) {
  return element("li", {}, element("h3", {}, title), element("p.muted", {}, text), command(commandLine));
}

/** A large figure with its title and its unit, and below it possibly a bar, and a detail. */
function tile({ id, title, figure, unit = "", bar = null, detail }) {
  return element(
    "div",
    { id },
    element("dt", {}, title),
    element("dd.figure", {}, figure, " ", small(unit)),
    element("dd", {}, bar, small(detail)),
  );
}

/** Returns the sums of some models' prompt tokens, with their total and their hit rate. */
function promptTokens(models) {
  const engine = sum(models, ({ tokens }) => tokens?.engine ?? 0);
  const hearth = sum(models, ({ tokens }) => tokens?.hearth ?? 0);
  const computed = sum(models, ({ tokens }) => tokens?.computed ?? 0);
  const savedMs = sum(models, ({ tokens }) => tokens?.saved_ms ?? 0);
  const total = engine + hearth + computed;
  return { engine, hearth, computed, savedMs, total, hitRate: 1 - computed / total };
}

/** Where the prompt tokens of all models came from, and the time that Hearth has saved. */
function savings(models) {
  const tokens = promptTokens(models);
  const sourceTiles = [];
  for (const [source, title] of Object.entries(SOURCES)) {
    const share = tokens[source] / tokens.total;
    const detail = tokens.total > 0 ? `${percent(share)} of the prompt tokens` : "No prompts yet";
    const figure = count(tokens[source]);
    sourceTiles.push(tile({ id: `tokens-${source}`, title, figure, unit: "tokens", bar: meter(share), detail }));
  }

  const timeTile = tile({
    id: "time-saved",
    title: "Prefill time saved",
    figure: duration(tokens.savedMs / 1000),
    unit: "estimated",
    detail: `Hit rate: ${percent(tokens.hitRate)}`,
  });
  return card(
    { id: "savings", title: "Prompt tokens", scope: ALL_ENGINES, isWide: true },
    element("dl.tiles", {}, sourceTiles, timeTile),
  );
}

/** The figures of the whole cluster. */
function overview({ nodes, pool }, rates) {
  const answers = nodes.filter((node) => node.status).map((node) => node.status);
  return card(
    { id: "overview", title: "Cluster", scope: ALL_NODES, isWide: true },
    element(
      "dl.tiles",
      {},
      poolTiles(pool),
      nodeStatesTile(nodes, answers.length),
      tierTile("host", "Memory", answers),
      tierTile("nvme", "NVMe", answers),
      readsTile(rates),
    ),
  );
}

/** The hit rate that the recent traffic would have with other capacities. `curve` is null without a leader. */
function capacityCurve(curve) {
  const heading = {
    id: "capacity-curve",
    title: "Would more capacity help?",
    scope: ALL_NODES,
    note: "Estimated share of the looked-up blocks that would be stored, from the traffic of the last hours.",
    isWide: true,
  };
  if (!curve) return card(heading, element("p.empty", {}, "No estimate from a leader at the moment."));
  const { points, tracked_bytes } = curve;
  if (points.length === 0) return card(heading, element("p.empty", {}, "Too little traffic for a curve."));

  const names = points.map(({ capacity_factor }) => (capacity_factor === 1 ? "Now" : `${capacity_factor}×`));
  const hitRates = points.map((point) => point.hit_rate);
  const tiles = points.map((point, index) =>
    tile({ title: names[index], figure: percent(point.hit_rate), detail: bytes(point.capacity_bytes) }),
  );
  // The largest capacity is left out, because the sample never tracks more than that.
  const mayRise = points.slice(0, -1).some((point) => point.capacity_bytes > tracked_bytes);
  const caveat = `The traffic so far has ${bytes(tracked_bytes)} of different blocks. Larger sizes may still gain hits.`;
  return card(
    heading,
    element("dl.tiles.points", {}, tiles),
    shareChart(hitRates, names),
    mayRise && paragraph(small(caveat)),
  );
}

/** The tiles about the capacity that all nodes share. */
function poolTiles(pool) {
  const usedShare = pool.used_bytes / pool.capacity_bytes;
  return [
    tile({
      id: "capacity",
      title: "Capacity",
      figure: bytes(pool.used_bytes),
      unit: `of ${bytes(pool.capacity_bytes)}`,
      bar: meter(usedShare),
      detail: `${percent(usedShare)} used`,
    }),
    tile({
      id: "eviction-age",
      title: "Eviction age",
      figure: duration(pool.eviction_age_s),
      detail: pool.eviction_age_s === null ? "No recent evictions" : "From the last use of a block to its eviction",
    }),
    tile({
      id: "drive-writes",
      title: "Drive writes",
      figure: pool.written_per_put_byte?.toFixed(2) ?? "–",
      detail: pool.written_per_put_byte === null ? "No recent puts" : "Bytes written per byte put",
    }),
    tile({
      id: "moved",
      title: "Moved between nodes",
      figure: bytes(pool.moved_bytes),
      detail: `${plural(pool.avoidable_evictions, "block")} evicted because moves were too slow`,
    }),
  ];
}

/** The number of nodes that respond, and a bar with a part for each state that a node has. */
function nodeStatesTile(nodes, respondingCount) {
  const barParts = [];
  const stateCounts = [];
  for (const [state, tone] of Object.entries(STATE_TONES)) {
    const nodeCount = nodes.filter((node) => nodeState(node) === state).length;
    if (nodeCount === 0) continue;
    barParts.push(element(`span.${tone}`, { style: `flex: ${nodeCount} 0 4px` }));
    stateCounts.push(`${count(nodeCount)} ${state.toLowerCase()}`);
  }
  return tile({
    id: "serving",
    title: "Nodes",
    figure: count(respondingCount),
    unit: `of ${count(nodes.length)} responding`,
    bar: element("span.meter.split", { "aria-hidden": "true" }, barParts),
    detail: stateCounts.join(", "),
  });
}

/** The use of the tier "host" or "nvme" on all nodes that have answered. */
function tierTile(tier, title, answers) {
  const capacityBytes = sum(answers, (answer) => answer[tier].capacity_bytes);
  if (capacityBytes === 0) {
    const detail = answers.length > 0 ? prose("Off: set `--nvme-capacity`") : "No answers yet";
    return tile({ id: tier, title, figure: "–", bar: meter(0), detail });
  }

  const usedBytes = sum(answers, (answer) => answer[tier].used_bytes);
  const blocks = sum(answers, (answer) => answer[tier].blocks);
  return tile({
    id: tier,
    title,
    figure: bytes(usedBytes),
    unit: `of ${bytes(capacityBytes)}`,
    bar: meter(usedBytes / capacityBytes),
    detail: plural(blocks, "block"),
  });
}

/** The reads per second of all nodes, and their share from memory. */
function readsTile(rates) {
  const nodeRates = [...rates.values()];
  // No rate is known until a node has answered twice.
  const reads = nodeRates.length > 0 ? sum(nodeRates, (rate) => rate.reads) : NaN;
  const memoryShare = sum(nodeRates, (rate) => rate.hostReads) / reads;

  let detail;
  if (reads > 0) detail = `${percent(memoryShare)} from memory`;
  else if (reads === 0) detail = "No reads at the moment";
  else detail = "Measuring…";
  return tile({ id: "reads", title: "Reads", figure: count(reads), unit: "blocks/s", bar: meter(memoryShare), detail });
}

/** Returns the key of `STATE_TONES` for a node. A node that is listed as serving but does not answer is unreachable. */
function nodeState({ state, error }) {
  if (state === "down") return "Down";
  if (error) return "Unreachable";
  if (state === "draining") return "Draining";
  return "Up";
}

/** The table of the nodes. Those that are not up come first. */
function nodes(cluster, rates) {
  const otherNodes = cluster.nodes.filter((node) => nodeState(node) !== "Up");
  const upNodes = cluster.nodes.filter((node) => nodeState(node) === "Up");
  const columns = [
    { title: "Node", cell: (node) => nodeNameCell(node, cluster) },
    { title: "State", cell: nodeStateCell },
    { title: "Role", classes: ".optional", cell: (node) => nodeRole(node, cluster) },
    { title: "Memory", classes: ".number", cell: ({ status }) => tierGauge(status?.host) },
    { title: "NVMe", classes: ".number", cell: ({ status }) => tierGauge(status?.nvme) },
    {
      title: "Drive writes/day",
      classes: ".number.optional",
      cell: ({ status }) => decimal(status?.drive_writes_per_day),
    },
    { title: "Reads/s", classes: ".number.optional", cell: ({ id }) => count(rates.get(id)?.reads) },
    { title: "Writes/s", classes: ".number.optional", cell: ({ id }) => count(rates.get(id)?.writes) },
    { title: "Uptime", classes: ".number.optional", cell: ({ status }) => duration(status?.uptime_ms / 1000) },
    { title: "Version", classes: ".number.optional", cell: ({ status }) => status?.version ?? "–" },
  ];
  return card(
    { id: "nodes", title: "Nodes", scope: ALL_NODES, isWide: true },
    table({
      label: "Nodes",
      rows: [...otherNodes, ...upNodes],
      columns,
      empty: "The list of nodes has not arrived yet.",
    }),
  );
}

function nodeNameCell(node, cluster) {
  const details = [];
  if (node.id === cluster.node_id) details.push("This node");
  if (node.zone) details.push(node.zone);
  if (node.address) details.push(node.address);
  return [name(node.name), small(name(details.join(" · ")))];
}

function nodeStateCell(node) {
  const state = nodeState(node);
  return element(`span.state.${STATE_TONES[state]}`, {}, state);
}

function nodeRole(node, cluster) {
  const controlGroup = cluster.groups[0];
  if (controlGroup?.leader === node.id) return "Leader";
  if (node.is_voter) return "Voter";
  if (node.is_directory) return "Directory";
  return "Storage";
}

/** The use of a tier of one node, or a dash if the node has not answered or lacks that tier. */
function tierGauge(tier) {
  if (!tier?.capacity_bytes) return "–";
  const text = [bytes(tier.used_bytes), small(`of ${bytes(tier.capacity_bytes)}`)];
  return gauge(tier.used_bytes / tier.capacity_bytes, text);
}

/** The progress of each drain, and of the copies of missing replicas. */
function transfers(cluster) {
  const heading = { id: "transfers", title: "Drains and repairs", scope: ALL_NODES, isWide: true };
  const { drains = [], missing_replicas: missingReplicas, error } = cluster.progress;
  if (error) return card(heading, element("p.empty", {}, `The progress is unknown: ${error}`));

  const items = drains.map((drain) => drainItem(drain, cluster));
  if (missingReplicas > 0) items.push(repairItem(cluster));
  // With several replicas, new blocks often lack one for a moment. The section then stays, so that the page does not jump.
  if (items.length === 0) items.push(progressItem({ title: "Replicas", doneShare: 1, text: "Nothing left to copy" }));
  return card(heading, element("ul.transfers", {}, items));
}

function drainItem(drain, cluster) {
  const node = cluster.nodes.find(({ id }) => id === drain.node_id);
  const title = `Drain of ${node?.name ?? drain.node_id}`;
  if (drain.is_unconfirmed) {
    return progressItem({ title, doneShare: 1, text: "Waiting for the node to confirm that no block is left" });
  }
  if (drain.remaining_blocks === 0) {
    const nextCommand = `hearth node remove ${drain.node_id} --wait`;
    return progressItem({ title, doneShare: 1, text: "Complete: the node can be removed", nextCommand });
  }

  // A block can be on both tiers, so their counts are not added. Without an answer of the node, the count is NaN.
  const nodeBlocks = Math.max(node?.status?.host.blocks, node?.status?.nvme.blocks);
  let text = `${plural(drain.remaining_blocks, "block")} (${bytes(drain.remaining_bytes)}) left`;
  if (drain.eta_s > 0) text += `, about ${duration(drain.eta_s)}`;
  return progressItem({ title, doneShare: 1 - drain.remaining_blocks / nodeBlocks, text });
}

function repairItem(cluster) {
  const { missing_replicas: missingReplicas, missing_bytes: missingBytes } = cluster.progress;
  // Each replica of a block needs a node of its own.
  const upNodeCount = cluster.nodes.filter(({ state }) => state === "up").length;
  const wantedReplicas = storedBlocks(cluster) * Math.min(cluster.replicas, upNodeCount);
  const text = `${plural(missingReplicas, "replica")} (${bytes(missingBytes)}) left to copy`;
  return progressItem({ title: "Replicas", doneShare: 1 - missingReplicas / wantedReplicas, text });
}

/** A progress bar with a title, a text, and possibly the command to run next. An unknown share leaves the bar empty. */
function progressItem({ title, doneShare, text, nextCommand }) {
  return element(
    "li",
    {},
    element("div.heading", {}, element("h3", {}, title), element("span.muted", {}, text)),
    element("progress", { value: doneShare > 0 ? doneShare : 0, "aria-label": title }),
    nextCommand && command(nextCommand),
  );
}

/** Returns the name in the history of the counter of the prompt tokens from one of `SOURCES`. */
function tokenCounter(source) {
  return `hearth_router_prompt_tokens_total:${source}`;
}

/** The chart of the share of prompt tokens that came from any cache, and from Hearth. */
function hitRate(history, nowMs) {
  const allCounters = Object.keys(SOURCES).map(tokenCounter);
  const hitCounters = [tokenCounter("engine"), tokenCounter("hearth")];
  const hearthCounters = [tokenCounter("hearth")];
  const isIdle = allCounters.every((counter) => history.increase(counter) === 0);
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
      empty: isIdle && "No engine has reported prompts",
    }),
  );
}

/** The chart of the bytes per second that this node reads and writes. */
function throughput(history, nowMs) {
  const readCounter = "hearth_transferred_bytes_total:get";
  const writeCounter = "hearth_transferred_bytes_total:put";
  const isIdle = history.increase(readCounter) === 0 && history.increase(writeCounter) === 0;
  return card(
    {
      id: "throughput",
      title: "Throughput",
      scope: THIS_NODE,
      note: "Blocks that engines and other nodes transfer, over 10 seconds.",
    },
    chart({
      id: "throughput",
      label: "Throughput",
      history,
      nowMs,
      format: (rate) => bytes(rate, "/s"),
      top: throughputAxisEnd,
      series: [
        { label: "Read", at: (index) => history.rate(readCounter, index, RATE_SPAN_MS) },
        { label: "Written", at: (index) => history.rate(writeCounter, index, RATE_SPAN_MS) },
      ],
      empty: isIdle && "No transfers on this node",
    }),
  );
}

/** Returns the smallest power of two that is at least the largest rate, or 1 MiB/s without any transfer. */
function throughputAxisEnd(largestRate) {
  if (largestRate === 0) return 2 ** 20;
  return 2 ** Math.ceil(Math.log2(largestRate));
}

/** The hint that replaces the sections of the router while it knows no engine. */
function withoutRouting() {
  const hint =
    "These appear when an engine uses Hearth (`hearth run`), or when the router follows its events (`POST /register`).";
  return card(
    { id: "routing", title: "Models, prefixes and sessions", scope: ROUTER },
    element("p.empty", {}, prose(hint)),
  );
}

/** The share of the cached tokens in all tokens, as a bar and in percent. */
function hitGauge(cachedTokens, computedTokens) {
  const share = cachedTokens / (cachedTokens + computedTokens);
  return gauge(share, percent(share));
}

/** Formats the time since `atMs`, on the clock of the router. */
function ago(router, atMs) {
  const seconds = (router.now_ms - atMs) / 1000;
  return `${duration(seconds)} ago`;
}

/** The table of the namespaces that use the most space. */
function tenants({ largest, count: usedCount, is_partial }) {
  const columns = [
    { title: "Namespace", cell: (usage) => name(usage.name) },
    { title: "Memory", classes: ".number", cell: (usage) => bytes(usage.host_bytes) },
    { title: "NVMe", classes: ".number", cell: (usage) => bytes(usage.nvme_bytes) },
    { title: "Hits", classes: ".number.optional", cell: (usage) => bytes(usage.hit_bytes) },
    { title: "Written", classes: ".number.optional", cell: (usage) => bytes(usage.put_bytes) },
    { title: "Evicted", classes: ".number.optional", cell: (usage) => bytes(usage.evicted_bytes) },
    { title: "Displaced others", classes: ".number.optional", cell: (usage) => bytes(usage.displaced_bytes) },
  ];
  const notes = ["Hits, writes and evictions count from the start of each node."];
  if (usedCount > largest.length) notes.push(`These are the ${largest.length} largest namespaces.`);
  if (is_partial) notes.push("Each storage node contributes only its largest ones; `hearth namespace list` is exact.");
  return card(
    { id: "tenants", title: "Tenants", scope: ALL_NODES, note: prose(notes.join(" ")), isWide: true },
    table({ label: "Namespaces", rows: largest, columns }),
  );
}

/** The table of the models, by their number of prompt tokens. */
function models(servedModels, router) {
  const rows = servedModels.map((model) => ({ ...model, ...promptTokens([model]) }));
  // Engines that only publish events report no tokens.
  for (const [modelName, engines] of Object.entries(router.workers)) {
    const hasRow = servedModels.some((model) => model.name === modelName);
    if (!hasRow) rows.push({ name: modelName, engines, ...promptTokens([]) });
  }
  rows.sort((a, b) => b.total - a.total);

  const columns = [
    { title: "Model", cell: modelNameCell },
    { title: "Engines", classes: ".number.optional", cell: enginesCell },
    { title: "Prompt tokens", classes: ".number", cell: ({ total }) => count(total) },
    { title: "From Hearth", classes: ".number.optional", cell: ({ hearth }) => count(hearth) },
    { title: "Hit rate", classes: ".number", cell: ({ total, computed }) => hitGauge(total - computed, computed) },
  ];
  return card(
    {
      id: "models",
      title: "Most-used models",
      scope: ALL_ENGINES,
      note: "As the engines have counted since their start.",
    },
    table({ label: "Models", rows, columns }),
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

/** The computed tokens of all models, by cause. */
function causes(models) {
  const { computed } = promptTokens(models);
  const rows = CAUSES.map((cause) => ({ ...cause, tokens: sum(models, ({ tokens }) => tokens?.[cause.field] ?? 0) }));
  const columns = [
    { title: "Cause", cell: ({ title, meaning }) => [title, element("small.optional", {}, meaning)] },
    { title: "Tokens", classes: ".number", cell: ({ tokens }) => count(tokens) },
    { title: "Share", classes: ".number", cell: ({ tokens }) => gauge(tokens / computed, percent(tokens / computed)) },
  ];
  return card(
    { id: "causes", title: "Why engines compute tokens", scope: ALL_ENGINES, isWide: true },
    table({ label: "Causes of computed tokens", rows, columns }),
  );
}

/** The name of a model, with its namespace unless that is the default one. */
function modelNameCell(model) {
  if (!model.namespace || model.namespace === "default") return name(model.name);
  return [name(model.name), small(name(model.namespace))];
}

/** The table of the reasons for misses that have occurred, the most frequent one first. */
function misses(router, history) {
  const rows = [];
  for (const reason of Object.keys(REASONS)) {
    const prompts = history.total(`hearth_router_misses_total:${reason}`);
    const lookups = history.total(`hearth_lookup_misses_total:${reason}`);
    const total = prompts + lookups;
    if (total > 0) rows.push({ reason, prompts, lookups, total });
  }
  rows.sort((a, b) => b.total - a.total);

  const columns = [
    { title: "Reason", cell: ({ reason }) => reasonCell(reason) },
    { title: "Prompts", classes: ".number", cell: ({ prompts }) => count(prompts) },
    { title: "Lookups", classes: ".number", cell: ({ lookups }) => count(lookups) },
    { title: "Latest", classes: ".number", cell: ({ reason }) => explainButton(reason, router) },
  ];
  return card(
    {
      id: "misses",
      title: "Why blocks are missing",
      scope: ROUTER_AND_NODE,
      note: "The first missing block of each request: prompts at the router, lookups at this node.",
    },
    table({ label: "Reasons for misses", rows, columns, empty: "No request to this node has missed a block." }),
  );
}

function reasonCell(reason) {
  const { title, advice } = REASONS[reason];
  return [title, element("small.optional", {}, prose(advice))];
}

/** The button that opens the latest miss with this reason; null if the router has recorded no such miss. */
function explainButton(reason, router) {
  const isRecorded = router.misses.some(({ miss }) => miss.reason === reason);
  if (!isRecorded) return null;
  const attributes = {
    id: `explain-${reason}`,
    type: "button",
    "data-explain": reason,
    "aria-haspopup": "dialog",
    "aria-label": `Explain: ${reasonTitle(reason)}`,
  };
  return element("button", attributes, "Explain");
}

/** The table of the cached prefixes that requests have used most. */
function prefixes(router) {
  const columns = [
    { title: "Prefix", cell: ({ hash, model }) => [element("code", {}, hash), small(name(model))] },
    { title: "Tokens", classes: ".number", cell: ({ tokens }) => count(tokens) },
    { title: "Requests", classes: ".number", cell: ({ requests }) => count(requests) },
  ];
  return card(
    {
      id: "prefixes",
      title: "Most-used prefixes",
      scope: ROUTER,
      note: "The longest cached prefix of each request, if used in the last 10 minutes.",
    },
    table({ label: "Prefixes", rows: router.prefixes, columns, empty: "No request has found a cached prefix." }),
  );
}

/** The table of the latest sessions, by their number of requests and then by their name. */
function sessions(router) {
  const rows = router.sessions.toSorted((a, b) => b.requests - a.requests || a.name.localeCompare(b.name));
  const columns = [
    { title: "Session", cell: sessionNameCell },
    { title: "Requests", classes: ".number", cell: ({ requests }) => count(requests) },
    { title: "Latest", classes: ".number.optional", cell: ({ last_ms }) => ago(router, last_ms) },
    { title: "Expected", classes: ".number", cell: (session) => hitGauge(session.cached_tokens, session.new_tokens) },
  ];
  const empty = "No sessions. Open the console of the node that your gateway uses.";
  return card(
    {
      id: "sessions",
      title: "Sessions",
      scope: ROUTER,
      note: "The latest sessions of gateways, with the share of their tokens that the router expected to be cached.",
    },
    table({ label: "Sessions", rows, columns, empty }),
  );
}

function sessionNameCell(session) {
  const details = `${session.instance} · ${session.model}`;
  return [name(session.name), small(name(details))];
}

/**
 * Returns the content of the dialog for a recorded miss. `answer` is the node's explanation of the same prompt, the error
 * of that request, or null while the request is in flight.
 */
export function explanation(router, { model, at_ms, miss }, answer) {
  let summary = `A prompt for ${model} missed block ${count(miss.block)}`;
  if (miss.holder) summary += `, which ${miss.holder} held last`;
  const facts = missFacts(miss);
  if (facts) summary += ` (${facts})`;

  // The viewer may paste the command into a shell, so it contains only names that are harmless there.
  const isHarmless = /^\w[\w./:-]*$/.test(model);
  const modelArgument = isHarmless ? model : "NAME";

  return [
    element("h3", {}, `The request, ${ago(router, at_ms)}`),
    paragraph(`${summary}.`),
    element("p.muted", {}, prose(REASONS[miss.reason]?.advice)),
    element("h3", {}, "The same prompt now"),
    ...presentState(answer),
    element("h3", {}, "Explain any prompt"),
    command(`hearth explain --model ${modelArgument} --tokens-file prompt.json`),
  ];
}

/** Returns the detail of a miss and the time of its block's removal, as far as they are known. */
function missFacts(miss) {
  const facts = [];
  if (miss.detail) facts.push(miss.detail);
  // For a block that was never stored, the time is not that of a removal.
  if (miss.at_ms > 0 && miss.reason !== "never_stored") facts.push(`at ${clock(miss.at_ms)}`);
  return facts.join(", ");
}

/** Returns the elements that show how much of a prompt is cached now, for the `answer` of `explanation`. */
function presentState(answer) {
  if (!answer) return [paragraph("Asking the nodes…")];
  if (answer instanceof Error) return [paragraph(`No explanation: ${answer.message}`)];

  const { lookup, prefix_ends: prefixEnds, unresponsive_nodes: unresponsiveNodes } = answer;
  const content = [paragraph(describeLookup(lookup))];
  if (prefixEnds.length > 0) {
    const columns = [
      { title: "Engine or node", cell: ({ holder }) => name(holder || "–") },
      { title: "Ends at block", classes: ".number", cell: ({ block }) => count(block) },
      { title: "Reason", cell: (end) => [reasonTitle(end.reason), small(missFacts(end))] },
    ];
    content.push(table({ label: "Where the prefix ends", rows: prefixEnds, columns }));
  }
  if (unresponsiveNodes.length > 0) content.push(paragraph(`No answer from ${unresponsiveNodes.join(", ")}.`));
  return content;
}

function describeLookup({ blocks, miss }) {
  const promptLength = plural(blocks, "block");
  if (!miss) return `The whole prompt (${promptLength}) is cached now.`;
  const reason = reasonTitle(miss.reason).toLowerCase();
  return `Cached: ${count(miss.block)} of ${promptLength}. First missing block: ${reason}.`;
}
