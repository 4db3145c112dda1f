// The sections about the router: misses, prefixes and sessions.

import { card, command, element, gauge, name, paragraph, prose, small, table, unknown } from "./elements.js";
import { clock, count, duration, percent, plural } from "./numbers.js";

const ROUTER = "Router";
const ROUTER_AND_NODE = "Router and this node";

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

export function reasonTitle(reason) {
  return REASONS[reason]?.title ?? reason;
}

/** Replaces the sections of the router while it knows no engine, or while it fails with `routerError`. */
export function withoutRouting(routerError) {
  const hint =
    "These appear when an engine uses Hearth (`hearth run`), or when the router follows its events (`POST /register`).";
  return card(
    { id: "routing", title: "Models, prefixes and sessions", scope: ROUTER },
    routerError ? unknown(routerError) : element("p.empty", {}, prose(hint)),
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

/** The table of the reasons for misses that have occurred, the most frequent one first. `router` may be null. */
export function misses(router, history) {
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
    { title: "Prompts", classes: ".number", cell: ({ prompts }) => (router ? count(prompts) : "unknown") },
    { title: "Lookups", classes: ".number", cell: ({ lookups }) => count(lookups) },
    { title: "Latest", classes: ".number", cell: ({ reason }) => explainButton(reason, router) },
  ];
  return card(
    {
      id: "misses",
      title: "Why blocks are missing",
      scope: ROUTER_AND_NODE,
      note: "The first missing block of each request: prompts at the current router, lookups at this node.",
    },
    table({ label: "Reasons for misses", rows, columns, empty: "No lookup at this node has missed a block." }),
  );
}

function reasonCell(reason) {
  const { title, advice } = REASONS[reason];
  return [title, element("small.optional", {}, prose(advice))];
}

/** The button that opens the latest miss with this reason; null if the router has recorded no such miss. */
function explainButton(reason, router) {
  const isRecorded = router?.misses.some(({ miss }) => miss.reason === reason);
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

/** The table of the workers whose KV events the router follows. Those without Hearth's adapter report no tokens. */
export function workers(router) {
  const columns = [
    { title: "Model", cell: ([model]) => name(model) },
    { title: "Workers", classes: ".number", cell: ([, workerCount]) => count(workerCount) },
  ];
  return card(
    { id: "workers", title: "Followed workers", scope: ROUTER, note: "The router knows the prefix caches of these workers." },
    table({ label: "Followed workers", rows: Object.entries(router.workers), columns, empty: "No worker sends KV events." }),
  );
}

/** The table of the cached prefixes that requests have used most. */
export function prefixes(router) {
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
export function sessions(router) {
  const rows = router.sessions.toSorted((a, b) => b.requests - a.requests || a.name.localeCompare(b.name));
  const columns = [
    { title: "Session", cell: sessionNameCell },
    { title: "Requests", classes: ".number", cell: ({ requests }) => count(requests) },
    { title: "Latest", classes: ".number.optional", cell: ({ last_ms }) => ago(router, last_ms) },
    { title: "Expected", classes: ".number", cell: (session) => hitGauge(session.cached_tokens, session.new_tokens) },
  ];
  const empty = "No gateway has placed a session recently.";
  return card(
    {
      id: "sessions",
      title: "Sessions",
      scope: ROUTER,
      note: "The latest gateway sessions, with the share of their tokens that the router expected to be cached.",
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
  if (unresponsiveNodes.length > 0) content.push(paragraph(`No response from ${unresponsiveNodes.join(", ")}.`));
  return content;
}

function describeLookup({ blocks, miss }) {
  const promptLength = plural(blocks, "block");
  if (!miss) return `The whole prompt (${promptLength}) is cached now.`;
  const reason = reasonTitle(miss.reason).toLowerCase();
  return `Cached: ${count(miss.block)} of ${promptLength}. First missing block: ${reason}.`;
}
