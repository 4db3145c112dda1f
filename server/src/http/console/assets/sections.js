// The sections of the page, each as a function of the status.

import { chart } from "./chart.js";
import { card, command, element, gauge, meter, name, prose, small, table } from "./elements.js";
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
const tokenCounter = (source) => `hearth_router_prompt_tokens_total:${source}`;
/** Times over which the charts average. Single requests make a hit rate jump, so its time is longer. */
const RATE_SPAN_MS = 9_000;
const SHARE_SPAN_MS = 29_000;

const STATE_TONES = { Up: "good", Draining: "second", Unreachable: "warning", Down: "error" };

/** The title of each reason for a miss, and what it means or what helps. */
const REASONS = {
  never_stored: ["Never stored", "New text, such as the latest turn. This is normal."],
  evicted: ["Evicted", "Add capacity, or raise the priority with `hearth retain`."],
  expired: ["Expired", "The retention time ended. Request a longer one."],
  node_down: ["Node down", "Start the node, or keep two replicas."],
  state_lost: ["State lost", "An engine or node restarted, or its events were lost."],
  layout_differs: ["Other layout", "Give all engines the same block size and adapter."],
  namespace_differs: ["Other tenant", "Tenants do not share blocks."],
  parent_missing: ["Earlier block missing", "The block is stored, but one before it is not."],
  corrupt: ["Corrupt", "The checksum was wrong. Check the disk."],
  deleted: ["Deleted", "A client removed the block, or an engine cleared its cache."],
};

export const reasonTitle = (reason) => REASONS[reason]?.[0] ?? reason;
export const storedBlocks = ({ groups }) => sum(groups, ({ blocks }) => blocks);

/** Returns all sections. `rates` has the reads and writes per second of each node, by its id. */
export function sections(status, history, rates, nowMs) {
  const { cluster, router } = status;
  if (!cluster) return [];
  const served = status.models.filter(({ is_alias }) => !is_alias);
  const hasRouting = Object.keys(router.workers).length + served.length > 0;
  const isUnused = !hasRouting && storedBlocks(cluster) === 0 && cluster.nodes.every(({ status }) => !status?.puts);
  return [
    isUnused && !status.not_ready && firstSteps(cluster),
    !isUnused && savings(served),
    overview(cluster, rates),
    nodes(cluster, rates),
    transfers(cluster),
    hitRate(history, nowMs),
    throughput(history, nowMs),
    hasRouting ? models(served, router) : withoutRouting(),
    misses(router, history),
    hasRouting && [prefixes(router), sessions(router)],
  ].flat();
}

function firstSteps({ nodes, node_id, certificate }) {
  const address = nodes.find(({ id }) => id === node_id)?.address ?? "HOST:PORT";
  const flags = `${address === DEFAULT_ADDRESS ? "" : ` --addr ${address}`}${certificate ? " --tls-dir DIR" : ""}`;
  const step = (title, text, line) =>
    element("li", {}, element("h3", {}, title), element("p.muted", {}, text), command(line));
  return card(
    { id: "first-steps", title: "Get started", note: "The cluster is running, and has no blocks yet.", isWide: true },
    element(
      "ol.steps",
      {},
      step("Store a block", "It appears on this page within seconds.", `echo hi | hearth put - --ack host${flags}`),
      step("Connect an engine", "Prints the flags for vllm or sglang.", `hearth engine-config vllm${flags}`),
      step("Check the host", "Lists what limits the speed, with fixes.", `hearth doctor${flags}`),
    ),
  );
}

function tile(id, title, figure, unit, bar, detail) {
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
  const [engine, hearth, computed, savedMs] = [...Object.keys(SOURCES), "saved_ms"].map((field) =>
    sum(models, ({ tokens }) => tokens?.[field] ?? 0),
  );
  const total = engine + hearth + computed;
  return { engine, hearth, computed, savedMs, total, hitRate: 1 - computed / total };
}

function savings(models) {
  const tokens = promptTokens(models);
  const source = ([key, title]) =>
    tile(
      `tokens-${key}`,
      title,
      count(tokens[key]),
      "tokens",
      meter(tokens[key] / tokens.total),
      tokens.total > 0 ? `${percent(tokens[key] / tokens.total)} of the prompt tokens` : "No prompts yet",
    );
  return card(
    { id: "savings", title: "Prompt tokens", scope: ALL_ENGINES, isWide: true },
    element(
      "dl.tiles",
      {},
      Object.entries(SOURCES).map(source),
      tile(
        "time-saved",
        "Prefill time saved",
        duration(tokens.savedMs / 1000),
        "estimated",
        null,
        `Hit rate: ${percent(tokens.hitRate)}`,
      ),
    ),
  );
}

function overview({ nodes, pool }, rates) {
  const answers = nodes.flatMap(({ status }) => status ?? []);
  const tier = (key, title) => {
    const [used, capacity, blocks] = ["used_bytes", "capacity_bytes", "blocks"].map((field) =>
      sum(answers, (answer) => answer[key][field]),
    );
    if (capacity === 0)
      return tile(
        key,
        title,
        "–",
        "",
        meter(0),
        answers.length > 0 ? prose("Off: set `--nvme-capacity`") : "No answers yet",
      );
    return tile(key, title, bytes(used), `of ${bytes(capacity)}`, meter(used / capacity), plural(blocks, "block"));
  };
  const states = Object.keys(STATE_TONES)
    .map((state) => [state, nodes.filter((node) => nodeState(node) === state).length])
    .filter(([, size]) => size > 0);
  const stateBar = element(
    "span.meter.split",
    { "aria-hidden": "true" },
    states.map(([state, size]) => element(`span.${STATE_TONES[state]}`, { style: `flex: ${size} 0 4px` })),
  );
  const stateCounts = states.map(([state, size]) => `${count(size)} ${state.toLowerCase()}`).join(", ");
  const [reads, fromMemory] = ["reads", "hostReads"].map((field) =>
    rates.size > 0 ? sum([...rates.values()], (rate) => rate[field]) : NaN,
  );
  return card(
    { id: "overview", title: "Cluster", scope: ALL_NODES, isWide: true },
    element(
      "dl.tiles",
      {},
      tile(
        "capacity",
        "Capacity",
        bytes(pool.used_bytes),
        `of ${bytes(pool.capacity_bytes)}`,
        meter(pool.used_bytes / pool.capacity_bytes),
        `${percent(pool.used_bytes / pool.capacity_bytes)} used`,
      ),
      tile(
        "eviction-age",
        "Eviction age",
        duration(pool.eviction_age_s),
        "",
        null,
        pool.eviction_age_s === null ? "No recent evictions" : "From the last use of a block to its eviction",
      ),
      tile(
        "moved",
        "Moved between nodes",
        bytes(pool.moved_bytes),
        "",
        null,
        `${plural(pool.avoidable_evictions, "block")} evicted because moves were too slow`,
      ),
      tile("serving", "Nodes", count(answers.length), `of ${count(nodes.length)} responding`, stateBar, stateCounts),
      tier("host", "Memory"),
      tier("nvme", "NVMe"),
      tile(
        "reads",
        "Reads",
        count(reads),
        "blocks/s",
        meter(fromMemory / reads),
        reads > 0
          ? `${percent(fromMemory / reads)} from memory`
          : reads === 0
            ? "No reads at the moment"
            : "Measuring…",
      ),
    ),
  );
}

function nodeState({ state, error }) {
  if (state === "down") return "Down";
  if (error) return "Unreachable";
  return state === "draining" ? "Draining" : "Up";
}

function nodes({ nodes, node_id, groups }, rates) {
  const isHealthy = (node) => nodeState(node) === "Up";
  const role = ({ id, is_voter, is_directory }) =>
    groups[0]?.leader === id ? "Leader" : is_voter ? "Voter" : is_directory ? "Directory" : "Storage";
  const tier =
    (key) =>
    ({ status }) => {
      const { used_bytes: used, capacity_bytes: capacity } = status?.[key] ?? {};
      return capacity ? gauge(used / capacity, [bytes(used), small(`of ${bytes(capacity)}`)]) : "–";
    };
  return card(
    { id: "nodes", title: "Nodes", scope: ALL_NODES, isWide: true },
    table(
      "Nodes",
      nodes.toSorted((a, b) => isHealthy(a) - isHealthy(b)),
      [
        [
          "Node",
          "",
          (node) => [
            name(node.name),
            small(name([node.id === node_id && "This node", node.zone, node.address].filter(Boolean).join(" · "))),
          ],
        ],
        ["State", "", (node) => element(`span.state.${STATE_TONES[nodeState(node)]}`, {}, nodeState(node))],
        ["Role", ".optional", role],
        ["Memory", ".number", tier("host")],
        ["NVMe", ".number", tier("nvme")],
        ["Drive writes/day", ".number.optional", ({ status }) => decimal(status?.drive_writes_per_day)],
        ["Reads/s", ".number.optional", ({ id }) => count(rates.get(id)?.reads)],
        ["Writes/s", ".number.optional", ({ id }) => count(rates.get(id)?.writes)],
        ["Uptime", ".number.optional", ({ status }) => duration(status?.uptime_ms / 1000)],
        ["Version", ".number.optional", ({ status }) => status?.version ?? "–"],
      ],
      "The list of nodes has not arrived yet.",
    ),
  );
}

function transfers(cluster) {
  const { progress, nodes, replicas } = cluster;
  if (!progress) return null;
  const item = (title, done, text, next) =>
    element(
      "li",
      {},
      element("div.heading", {}, element("h3", {}, title), element("span.muted", {}, text)),
      element("progress", { value: done > 0 ? done : 0, "aria-label": title }),
      next && command(next),
    );
  const drain = ({ node_id, remaining_blocks: remaining, remaining_bytes, eta_s, is_unconfirmed }) => {
    const node = nodes.find(({ id }) => id === node_id);
    const title = `Drain of ${node?.name ?? node_id}`;
    if (is_unconfirmed) return item(title, 1, "Waiting for the node to confirm that no block is left");
    if (remaining === 0) return item(title, 1, "Complete: the node can be removed", `hearth node remove ${node_id}`);
    const blocks = Math.max(node?.status?.host.blocks, node?.status?.nvme.blocks);
    const eta = eta_s > 0 ? `, about ${duration(eta_s)}` : "";
    return item(title, 1 - remaining / blocks, `${plural(remaining, "block")} (${bytes(remaining_bytes)}) left${eta}`);
  };
  const { drains = [], missing_replicas: missing, missing_bytes, error } = progress;
  const items = drains.map(drain);
  if (missing > 0) {
    const done =
      1 - missing / (storedBlocks(cluster) * Math.min(replicas, nodes.filter(({ state }) => state === "up").length));
    items.push(item("Replicas", done, `${plural(missing, "replica")} (${bytes(missing_bytes)}) left to copy`));
  }
  // With several replicas, new blocks often lack one for a moment. The section then stays, so that the page does not jump.
  if (items.length === 0 && !error) items.push(item("Replicas", 1, "Nothing left to copy"));
  return card(
    { id: "transfers", title: "Drains and repairs", scope: ALL_NODES, isWide: true },
    error ? element("p.empty", {}, `The progress is unknown: ${error}`) : element("ul.transfers", {}, items),
  );
}

function hitRate(history, nowMs) {
  const all = Object.keys(SOURCES).map(tokenCounter);
  const series = (label, sources) => ({
    label,
    at: (index) => history.share(sources.map(tokenCounter), all, index, SHARE_SPAN_MS),
  });
  const isIdle = all.every((counter) => history.increase(counter) === 0);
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
      series: [series("Hit rate", ["engine", "hearth"]), series("From Hearth", ["hearth"])],
      empty: isIdle && "No engine has reported prompts",
    }),
  );
}

function throughput(history, nowMs) {
  const counters = ["get", "put"].map((operation) => `hearth_transferred_bytes_total:${operation}`);
  const series = (label, index) => ({ label, at: (sample) => history.rate(counters[index], sample, RATE_SPAN_MS) });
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
      top: (largest) => 2 ** Math.ceil(Math.log2(largest || 2 ** 20)),
      series: ["Read", "Written"].map(series),
      empty: counters.every((counter) => history.increase(counter) === 0) && "No transfers on this node",
    }),
  );
}

function withoutRouting() {
  return card(
    { id: "routing", title: "Models, prefixes and sessions", scope: ROUTER },
    element(
      "p.empty",
      {},
      prose(
        "These appear when an engine uses Hearth (`hearth engine-config`), or when the router follows its events (the gateway's `--register-at`).",
      ),
    ),
  );
}

const hitGauge = (cached, computed) => gauge(cached / (cached + computed), percent(cached / (cached + computed)));
const ago = (router, atMs) => `${duration((router.now_ms - atMs) / 1000)} ago`;

function models(served, router) {
  const rows = served.map((model) => ({ ...model, ...promptTokens([model]) }));
  // Engines that only publish events report no tokens.
  for (const [name, engines] of Object.entries(router.workers))
    if (!served.some((model) => model.name === name)) rows.push({ name, engines, ...promptTokens([]) });
  const tenant = ({ namespace }) => namespace && namespace !== "default" && small(name(namespace));
  return card(
    { id: "models", title: "Most-used models", scope: ALL_ENGINES, note: "As the engines have counted since their start." },
    table(
      "Models",
      rows.sort((a, b) => b.total - a.total),
      [
        ["Model", "", (model) => [name(model.name), tenant(model)]],
        ["Engines", ".number.optional", ({ engines }) => count(engines)],
        ["Prompt tokens", ".number", ({ total }) => count(total)],
        ["From Hearth", ".number.optional", ({ hearth }) => count(hearth)],
        ["Hit rate", ".number", ({ total, computed }) => hitGauge(total - computed, computed)],
      ],
    ),
  );
}

function misses(router, history) {
  const rows = Object.keys(REASONS)
    .map((reason) => {
      const [prompts, lookups] = ["router", "lookup"].map((source) =>
        history.total(`hearth_${source}_misses_total:${reason}`),
      );
      return { reason, prompts, lookups, total: prompts + lookups };
    })
    .filter(({ total }) => total > 0);
  const explain = ({ reason }) =>
    router.misses.some(({ miss }) => miss.reason === reason) &&
    element(
      "button",
      {
        id: `explain-${reason}`,
        type: "button",
        "data-explain": reason,
        "aria-haspopup": "dialog",
        "aria-label": `Explain: ${reasonTitle(reason)}`,
      },
      "Explain",
    );
  return card(
    {
      id: "misses",
      title: "Why blocks are missing",
      scope: ROUTER_AND_NODE,
      note: "The first missing block of each request: prompts at the router, lookups at this node.",
    },
    table(
      "Reasons for misses",
      rows.sort((a, b) => b.total - a.total),
      [
        ["Reason", "", ({ reason }) => [reasonTitle(reason), element("small.optional", {}, prose(REASONS[reason][1]))]],
        ["Prompts", ".number", ({ prompts }) => count(prompts)],
        ["Lookups", ".number", ({ lookups }) => count(lookups)],
        ["Latest", ".number", explain],
      ],
      "No request to this node has missed a block.",
    ),
  );
}

function prefixes(router) {
  return card(
    {
      id: "prefixes",
      title: "Most-used prefixes",
      scope: ROUTER,
      note: "The longest cached prefix of each request, if used in the last 10 minutes.",
    },
    table(
      "Prefixes",
      router.prefixes,
      [
        ["Prefix", "", ({ hash, model }) => [element("code", {}, hash), small(name(model))]],
        ["Tokens", ".number", ({ tokens }) => count(tokens)],
        ["Requests", ".number", ({ requests }) => count(requests)],
      ],
      "No request has found a cached prefix.",
    ),
  );
}

function sessions(router) {
  return card(
    {
      id: "sessions",
      title: "Sessions",
      scope: ROUTER,
      note: "The latest sessions of gateways, with the share of their tokens that the router expected to be cached.",
    },
    table(
      "Sessions",
      router.sessions.toSorted((a, b) => b.requests - a.requests || a.name.localeCompare(b.name)),
      [
        ["Session", "", (session) => [name(session.name), small(name(`${session.instance} · ${session.model}`))]],
        ["Requests", ".number", ({ requests }) => count(requests)],
        ["Latest", ".number.optional", ({ last_ms }) => ago(router, last_ms)],
        ["Expected", ".number", ({ cached_tokens, new_tokens }) => hitGauge(cached_tokens, new_tokens)],
      ],
      "No sessions. Open the console of the node that your gateway uses.",
    ),
  );
}

/** Returns the content of the dialog for a recorded miss. `answer` is that of `explain`, or an error. */
export function explanation(router, { model, at_ms, miss }, answer) {
  const facts = ({ detail, at_ms, reason }) =>
    [detail, at_ms > 0 && reason !== "never_stored" && `at ${clock(at_ms)}`].filter(Boolean).join(", ");
  const paragraph = (...text) => element("p", {}, ...text);
  const present = () => {
    if (!answer) return paragraph("Asking the nodes…");
    if (answer instanceof Error) return paragraph(`No explanation: ${answer.message}`);
    const { lookup, prefix_ends: ends, unresponsive_nodes: silent } = answer;
    return [
      paragraph(
        lookup.miss
          ? `Cached: ${count(lookup.miss.block)} of ${plural(lookup.blocks, "block")}. First missing block: ${reasonTitle(lookup.miss.reason).toLowerCase()}.`
          : `The whole prompt (${plural(lookup.blocks, "block")}) is cached now.`,
      ),
      ends.length > 0 &&
        table("Where the prefix ends", ends, [
          ["Engine or node", "", ({ holder }) => name(holder || "–")],
          ["Ends at block", ".number", ({ block }) => count(block)],
          ["Reason", "", (end) => [reasonTitle(end.reason), small(facts(end))]],
        ]),
      silent.length > 0 && paragraph(`No answer from ${silent.join(", ")}.`),
    ];
  };
  return [
    element("h3", {}, `The request, ${ago(router, at_ms)}`),
    paragraph(
      `A prompt for ${model} missed block ${count(miss.block)}`,
      miss.holder ? `, which ${miss.holder} held last` : "",
      facts(miss) ? ` (${facts(miss)}).` : ".",
    ),
    element("p.muted", {}, prose(REASONS[miss.reason]?.[1])),
    element("h3", {}, "The same prompt now"),
    present(),
    element("h3", {}, "Explain any prompt"),
    // The viewer may paste the command into a shell, so it contains only names that are harmless there.
    command(`hearth explain --model ${/^\w[\w./:-]*$/.test(model) ? model : "NAME"} --tokens-file prompt.json`),
  ].flat();
}
