// The choice and the order of the page's sections.

import { capacityCurve, nodes, overview, tenants, throughput, transfers } from "./cluster.js";
import { causes, firstSteps, hitRate, models, savings } from "./engines.js";
import { misses, prefixes, sessions, withoutRouting, workers } from "./routing.js";

/**
 * Returns all sections. `router` is null while the router does not respond. `rates` has the reads and writes per second of each
 * node, by its id.
 */
export function sections({ cluster, router }, history, rates, nowMs) {
  if (!cluster) return [];

  const hasEngines = router !== null && (cluster.models.length > 0 || Object.keys(router.workers).length > 0);
  const cards = [router !== null && !hasEngines ? firstSteps(cluster) : savings(cluster)];
  if (cluster.models?.length > 0) cards.push(models(cluster.models));
  if (cluster.all_models.computed_tokens > 0) cards.push(causes(cluster));

  cards.push(overview(cluster, rates), nodes(cluster, rates));
  if (cluster.namespaces?.some((usage) => usage.name !== "default")) cards.push(tenants(cluster));
  if (cluster.console.progress) cards.push(transfers(cluster));
  cards.push(hitRate(history, nowMs, router !== null), throughput(history, nowMs));
  if (hasEngines || cluster.stores?.puts > 0 || cluster.blocks > 0) cards.push(capacityCurve(cluster.console));

  if (hasEngines) cards.push(prefixes(router), sessions(router), workers(router));
  else cards.push(withoutRouting(cluster.caveats.models));
  cards.push(misses(router, history));
  return cards;
}
