// The sections about the nodes and their stores.

import { chart, shareChart } from "./chart.js";
import { card, command, element, gauge, meter, name, paragraph, prose, small, table, tile, unknown } from "./elements.js";
import { bytes, count, decimal, duration, percent, plural, sum } from "./numbers.js";

const ALL_NODES = "All nodes";
const THIS_NODE = "This node only";
/**
 * Shortest time over which the throughput is averaged. It is a second less than two times `SAMPLE_INTERVAL` of
 * `../history.rs`, so two intervals suffice even if they were slightly short.
 */
const RATE_SPAN_MS = 9_000;

/** The class that colours each state of a node that should be running. */
const STATE_TONES = { up: "good", draining: "second", unreachable: "warning", down: "error" };

/** The figures of the whole cluster. `rates` has the reads and writes per second of each node, by its id. */
export function overview({ nodes, cache, stores, caveats, console }, rates) {
  const heading = { id: "overview", title: "Cluster", scope: ALL_NODES, isWide: true };
  if (!cache) return card(heading, unknown(caveats.cache));
  return card(
    { ...heading, note: caveats.cache && element("strong.caveat", {}, `Incomplete: ${caveats.cache}.`) },
    element(
      "dl.tiles",
      {},
      poolTiles(cache),
      nodeStatesTile(nodes, cache.nodes, console.member_count),
      tierTile("host", "Memory", stores.host, nodes),
      tierTile("nvme", "NVMe", stores.nvme, nodes),
      hitsTile(stores, rates),
    ),
  );
}

/** The hit rate that the recent traffic would have with other capacities. `curve` is null without a leader. */
export function capacityCurve({ hit_rates: curve, capacity_tier: tier }) {
  const heading = {
    id: "capacity-curve",
    title: `Would more ${tier} help?`,
    scope: ALL_NODES,
    note: "Estimated share of the looked-up blocks that would be stored, from the last few hours of traffic.",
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
  const caveat = `The traffic so far has ${bytes(tracked_bytes)} of distinct blocks. Larger sizes may still gain hits.`;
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
      detail: pool.eviction_age_s === null ? "No recent evictions" : "From a block's last use to its eviction",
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
function nodeStatesTile(nodes, respondingCount, memberCount) {
  const barParts = [];
  const stateCounts = [];
  for (const [state, tone] of Object.entries(STATE_TONES)) {
    const nodeCount = nodes.filter(({ node }) => node.state === state).length;
    if (nodeCount === 0) continue;
    barParts.push(element(`span.${tone}`, { style: `flex: ${nodeCount} 0 4px` }));
    stateCounts.push(`${count(nodeCount)} ${state}`);
  }
  return tile({
    id: "serving",
    title: "Nodes",
    figure: count(respondingCount),
    unit: `of ${count(memberCount)} responding`,
    bar: element("span.meter.split", { "aria-hidden": "true" }, barParts),
    detail: stateCounts.join(", "),
  });
}

/** The use of a tier on all nodes that have responded. */
function tierTile(id, title, { capacity_bytes: capacityBytes, used_bytes: usedBytes, blocks }, nodes) {
  if (capacityBytes === 0) {
    const exists = nodes.some(({ node }) => node.state in STATE_TONES && node[`${id}_capacity_bytes`] > 0);
    const detail = exists ? "Unknown: its nodes do not respond" : prose("Off: set `--nvme-capacity`");
    return tile({ id, title, figure: "–", bar: meter(0), detail });
  }
  return tile({
    id,
    title,
    figure: bytes(usedBytes),
    unit: `of ${bytes(capacityBytes)}`,
    bar: meter(usedBytes / capacityBytes),
    detail: plural(blocks, "block"),
  });
}

/** The blocks that were read from all nodes, with the current rate and its share from memory. */
function hitsTile({ hits, misses }, rates) {
  const nodeRates = [...rates.values()];
  // No rate is known until a node has responded twice.
  const reads = nodeRates.length > 0 ? sum(nodeRates, (rate) => rate.reads) : NaN;
  const memoryShare = sum(nodeRates, (rate) => rate.hostReads) / reads;

  let detail = `${count(misses)} missed, since the nodes started`;
  if (reads > 0) detail += `. Now ${count(reads)}/s, ${percent(memoryShare)} from memory`;
  return tile({ id: "hits", title: "Hits", figure: count(hits), unit: "blocks", bar: meter(hits / (hits + misses)), detail });
}

/** The table of the nodes. Those with a problem come first, and those that have left the cluster last. */
export function nodes(cluster, rates) {
  const position = ({ node }) => (node.state in STATE_TONES ? Number(node.state === "up") : 2);
  const withRate = (total, rate) => [count(total), " ", rate >= 0 && small(`${count(rate)}/s`)];
  const columns = [
    { title: "Node", cell: ({ node }) => nodeNameCell(node, cluster.console) },
    { title: "State", cell: (row) => nodeStateCell(row, cluster.console) },
    { title: "Memory", classes: ".number", cell: ({ store }) => tierGauge(store, "host") },
    { title: "NVMe", classes: ".number", cell: ({ store }) => tierGauge(store, "nvme") },
    { title: "Drive writes/day", classes: ".number", cell: ({ store }) => decimal(store?.drive_writes_per_day) },
    { title: "Hits", classes: ".number", cell: ({ node, hits }) => withRate(hits, rates.get(node.node_id)?.reads) },
    { title: "Misses", classes: ".number", cell: ({ store }) => count(store?.gets_missed) },
    { title: "Puts", classes: ".number", cell: ({ node, store }) => withRate(store?.puts, rates.get(node.node_id)?.writes) },
    {
      title: "Uptime",
      classes: ".number",
      cell: ({ uptime_ms: uptimeMs, version }) => [duration(uptimeMs / 1000), " ", version && small(`version ${version}`)],
    },
  ];
  return card(
    { id: "nodes", title: "Nodes", scope: ALL_NODES, isWide: true },
    table({
      label: "Nodes",
      rows: cluster.nodes.toSorted((a, b) => position(a) - position(b)),
      columns,
      empty: "The node list has not arrived yet.",
      isWide: true,
    }),
  );
}

function nodeNameCell(node, { node_id: localId }) {
  const details = [];
  if (node.node_id === localId) details.push("This node");
  if (node.zone) details.push(node.zone);
  if (node.control_address) details.push(node.control_address);
  return [name(node.name), small(name(details.join(" · ")))];
}

function nodeStateCell({ node, is_router: isRouter }, { leader_id: leaderId }) {
  const roles = [node.node_id === leaderId && node.state !== "unreachable" ? "leader" : node.role];
  if (isRouter) roles.push("router");
  const state = element(`span.state.${STATE_TONES[node.state] ?? "muted"}`, {}, node.state);
  return [state, " ", node.state in STATE_TONES && small(roles.join(", "))];
}

/** The use of the tier "host" or "nvme" of one node, or a dash if the node has not responded or lacks that tier. */
function tierGauge(store, tier) {
  const capacityBytes = store?.[`${tier}_capacity_bytes`];
  if (!capacityBytes) return "–";
  const usedBytes = store[`${tier}_used_bytes`];
  return gauge(usedBytes / capacityBytes, [bytes(usedBytes), " ", small(`of ${bytes(capacityBytes)}`)]);
}

/** The progress of each drain, and of the copies of missing replicas. */
export function transfers(cluster) {
  const heading = { id: "transfers", title: "Drains and repairs", scope: ALL_NODES, isWide: true };
  const { drains = [], missing_replicas: missingReplicas, error } = cluster.console.progress;
  if (error) return card(heading, element("p.empty", {}, `The progress is unknown: ${error}`));

  const items = drains.map((drain) => drainItem(drain, cluster));
  if (missingReplicas > 0) items.push(repairItem(cluster));
  // With several replicas, new blocks often lack one for a moment. The section then stays, so that the page does not jump.
  if (items.length === 0) items.push(progressItem({ title: "Replicas", doneShare: 1, text: "Nothing left to copy" }));
  return card(heading, element("ul.transfers", {}, items));
}

function drainItem(drain, cluster) {
  const { node, store } = cluster.nodes.find((row) => row.node.node_id === drain.node_id) ?? {};
  const title = `Drain of ${node?.name ?? drain.node_id}`;
  if (drain.is_unconfirmed) {
    return progressItem({ title, doneShare: 1, text: "Waiting for the node to confirm that no block is left" });
  }
  if (drain.remaining_blocks === 0) {
    const nextCommand = `hearth node remove ${drain.node_id} --wait`;
    return progressItem({ title, doneShare: 1, text: "Complete: the node can be removed", nextCommand });
  }

  // A block can be on both tiers, so their counts are not added. Without an answer of the node, the count is NaN.
  const nodeBlocks = Math.max(store?.host_blocks, store?.nvme_blocks);
  let text = `${plural(drain.remaining_blocks, "block")} (${bytes(drain.remaining_bytes)}) left`;
  if (drain.eta_s > 0) text += `, about ${duration(drain.eta_s)}`;
  return progressItem({ title, doneShare: 1 - drain.remaining_blocks / nodeBlocks, text });
}

function repairItem(cluster) {
  const { missing_replicas: missingReplicas, missing_bytes: missingBytes } = cluster.console.progress;
  // Each replica of a block needs a node of its own.
  const upNodeCount = cluster.nodes.filter(({ node }) => node.state === "up").length;
  const wantedReplicas = cluster.blocks * Math.min(cluster.console.replicas, upNodeCount);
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

/** The chart of the bytes per second that this node reads and writes. */
export function throughput(history, nowMs) {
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

/** The table of the namespaces that use the most space. */
export function tenants({ namespaces, caveats, console }) {
  const { used_namespaces: usedCount, are_namespaces_partial: isPartial } = console;
  const columns = [
    { title: "Namespace", cell: (usage) => name(usage.name) },
    { title: "Memory", classes: ".number", cell: (usage) => bytes(usage.host_bytes) },
    { title: "NVMe", classes: ".number", cell: (usage) => bytes(usage.nvme_bytes) },
    { title: "Hits", classes: ".number", cell: (usage) => bytes(usage.hit_bytes) },
    { title: "Written", classes: ".number", cell: (usage) => bytes(usage.put_bytes) },
    { title: "Evicted", classes: ".number", cell: (usage) => bytes(usage.evicted_bytes) },
    { title: "Displaced others", classes: ".number", cell: (usage) => bytes(usage.displaced_bytes) },
  ];
  const notes = ["Hits, writes and evictions count from the start of each node."];
  if (usedCount > namespaces.length) notes.push(`These are the ${namespaces.length} largest namespaces.`);
  if (caveats.namespaces) notes.push(`Incomplete: ${caveats.namespaces}.`);
  if (isPartial) notes.push("Each storage node contributes only its largest ones; `hearth namespace list` is exact.");
  return card(
    { id: "tenants", title: "Tenants", scope: ALL_NODES, note: prose(notes.join(" ")), isWide: true },
    table({ label: "Namespaces", rows: namespaces, columns, isWide: true }),
  );
}
