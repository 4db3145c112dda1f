// Rules that find the current problems in a status. Each problem has a title, a detail, a fix, and possibly a command.

import { count, duration, plural } from "./numbers.js";

/** Remaining validity below which a certificate is a problem. The log of the node has the same limit. */
const CERTIFICATE_WARNING_S = 14 * 86400;
/** Names in one sentence. */
const NAMES_MAX = 5;

/** Counters of this node whose increase within the history is a problem. */
const FAULT_COUNTERS = {
  hearth_corrupt_blocks_total: (blocks) => ({
    title: `${plural(blocks, "block")} failed the checksum`,
    detail: "Engines received misses, not wrong data.",
    fix: "Check the disk of this node, and replace it if it is failing.",
    command: "dmesg --level err,warn",
  }),
  hearth_nvme_growth_failures_total: () => ({
    title: "The file system of this node is full",
    detail: "The node keeps fewer blocks than its NVMe capacity allows.",
    fix: "Free space on the file system of the data folder, or lower `--nvme-capacity`.",
  }),
  hearth_nvme_dropped_writes_total: (blocks) => ({
    title: `${plural(blocks, "block")} stayed in memory only`,
    detail: "The disk of this node was too slow or had no free space.",
    fix: "Check the speed and the free space of the disk.",
    command: "hearth doctor",
  }),
  "hearth_put_failures_total:full": (blocks) => ({
    title: `${plural(blocks, "block")} found no free memory`,
    detail: "The memory of this node was pinned, being read, or waiting for the disk.",
    fix: "Remove pins, or raise `--host-capacity`.",
    command: "hearth pins",
  }),
  hearth_put_conflicts_total: (puts) => ({
    title: `${plural(puts, "put")} had another length than the stored block`,
    detail: "Two engines use the same keys for blocks of different sizes.",
    fix: "Compare the models and the settings of the engines.",
  }),
};

/** Returns the problems, errors first. */
export function findProblems(status, history) {
  const { cluster } = status;
  const problems = [
    readiness(status),
    ...(cluster
      ? [...nodeProblems(cluster), certificate(cluster), versions(cluster), ...copyProblems(cluster, history)]
      : []),
    cluster && !status.not_ready && router(status.router_error),
    workers(status.router),
    ...Object.entries(FAULT_COUNTERS).map(([counter, describe]) => {
      const increase = history.increase(counter);
      const problem = describe(increase);
      return increase > 0 && { ...problem, detail: `${problem.detail} This happened within the last 10 minutes.` };
    }),
  ];
  return problems.filter(Boolean).sort((a, b) => Boolean(b.isError) - Boolean(a.isError));
}

/** Returns the problem of a request for the status that has failed. */
export function connectionProblem({ status, message }) {
  if (status === 403) {
    return {
      isError: true,
      title: "This node refuses the console",
      detail: sentence(message),
      fix: "Open the page under the IP address of the node, or correct what the message names. With TLS, use a certificate with the role reader or operator.",
    };
  }
  return {
    isError: true,
    title: "This node does not answer",
    detail: `${status ? sentence(message) : "The node has stopped, or the network to it has failed."} The page retries by itself.`,
    fix: "Open the console of another node. On the host of this one, read its log.",
    command: "journalctl -u hearthd -n 50",
  };
}

function readiness({ not_ready: reason, cluster }) {
  if (!reason) return null;
  const problem = { isError: true, title: "This node is not ready", detail: sentence(reason) };
  if (!cluster)
    return {
      ...problem,
      fix: "A node that is starting needs a moment. If this persists, start the nodes in `--join`, and check that this node can reach them.",
    };
  if (cluster.groups.some(({ leader }) => leader === 0)) {
    return {
      ...problem,
      detail: `${problem.detail} Engines still read and write blocks, but the states of the nodes below may be out of date.`,
      fix: "Start enough voters for a majority. If they are lost for good, continue the cluster on one remaining node.",
      command: "hearth recover --help",
    };
  }
  return {
    ...problem,
    fix: "Wait for a minute. If this persists, read the log of the node.",
    command: "journalctl -u hearthd -n 50",
  };
}

function nodeProblems({ nodes, pool }) {
  // One problem covers all affected nodes, so that the failure of a rack does not fill the page.
  const rule = (isAffected, describe) => {
    const affected = nodes.filter(isAffected);
    if (affected.length === 0) return null;
    const subject = (one, many) =>
      affected.length === 1 ? `Node ${affected[0].name} ${one}` : `${affected.length} nodes ${many}`;
    const problem = describe(subject, affected[0]);
    return affected.length === 1
      ? problem
      : { ...problem, detail: `${list(affected.map(({ name }) => name))}. ${problem.detail}` };
  };
  return [
    rule(
      ({ state }) => state === "down",
      (subject, { id }) => ({
        isError: true,
        title: subject("is down", "are down"),
        detail: "The cluster receives no heartbeats. Blocks without a replica on another node are misses.",
        fix: `Start the node on its host. Only if it is lost for good, run \`hearth node remove ${id} --force\`.`,
        command: "systemctl start hearthd",
      }),
    ),
    rule(
      ({ state, error }) => state !== "down" && error,
      (subject, { address, error }) => ({
        title: subject("does not answer", "do not answer"),
        detail: `${address}: ${error}. The totals below lack these numbers.`,
        fix: "Check that hearthd runs there, and that this node can reach the address.",
        command: "hearth doctor",
      }),
    ),
    rule(
      ({ id, state }) => state !== "down" && pool.slow_node_ids.includes(id),
      (subject) => ({
        title: subject("is much slower than the others", "are much slower than the others"),
        detail: "Engines measured this within the last minute. They read from other replicas where those exist.",
        fix: "Compare the speed of the nodes, then check the link and the disks of the slow one.",
        command: "hearth fabric probe",
      }),
    ),
    rule(
      ({ status }) => status?.stopped,
      (subject, { status }) => ({
        isError: true,
        title: subject("cannot update its metadata", "cannot update their metadata"),
        detail: `${sentence(status.stopped)} Stored blocks are still served.`,
        fix: "Read the log on the host. After a full disk, free space: the node continues by itself.",
        command: "journalctl -u hearthd -n 50",
      }),
    ),
    rule(
      ({ status }) => status?.is_directory_full,
      (subject) => ({
        isError: true,
        title: subject("has no memory left for the directory", "have no memory left for the directory"),
        detail: "While such a node leads, new blocks are stored, but other nodes do not find them.",
        fix: "Raise `--directory-memory` on the directory nodes, and restart them one after the other.",
      }),
    ),
    rule(
      ({ status }) => status?.failed_extents > 0,
      (subject) => ({
        title: subject("has disk errors", "have disk errors"),
        detail: "I/O errors took parts of the disk out of service. Their blocks are misses.",
        fix: "Repair or replace the device. Then restart the node once with `--nvme-reuse-failed-extents`.",
        command: "dmesg --level err,warn",
      }),
    ),
  ];
}

function certificate({ certificate }) {
  if (!certificate) return null;
  const fix = "Replace `tls.crt` and `tls.key` in `--tls-dir`. The node uses them within seconds.";
  if (certificate.problem)
    return {
      isError: true,
      title: "Other nodes refuse the certificate of this node",
      detail: sentence(certificate.problem),
      fix,
    };
  return (
    certificate.remaining_s < CERTIFICATE_WARNING_S && {
      title: `The certificate of this node expires in ${duration(certificate.remaining_s)}`,
      detail: "Nodes and clients refuse an expired certificate.",
      fix,
    }
  );
}

function versions({ nodes }) {
  const found = [...new Set(nodes.flatMap(({ status }) => status?.version ?? []))];
  return (
    found.length > 1 && {
      title: "The nodes run different versions",
      detail: `${list(found)}. This is normal during an upgrade.`,
      fix: "Upgrade the remaining nodes one after the other, then finalize the upgrade.",
      command: "hearth upgrade finalize",
    }
  );
}

function copyProblems({ nodes, replicas, progress }, history) {
  const upCount = nodes.filter(({ state }) => state === "up").length;
  const failures = history.increase("hearth_replication_failures_total", history.before(history.last, 60_000));
  return [
    upCount > 0 &&
      upCount < replicas && {
        title: `Too few nodes for ${count(replicas)} replicas`,
        detail: "Each replica of a block needs a node of its own that is up and not draining.",
        fix: "Start or add a node, or lower the number of replicas.",
        command: `hearth policy set --replicas ${upCount}`,
      },
    upCount === 0 &&
      progress?.drains?.length > 0 && {
        title: "The drain cannot finish",
        detail: "No other node can receive the blocks.",
        fix: "Add a node, or cancel the drain.",
        command: `hearth node undrain ${progress.drains[0].node_id}`,
      },
    failures > 0 &&
      progress?.missing_replicas > 0 && {
        title: "Copies to other nodes fail",
        detail: `This node had ${plural(failures, "failed attempt")} within the last minute. It retries them.`,
        fix: "Check that the other nodes have free capacity, and that their block port is reachable.",
        command: "hearth fabric probe",
      },
  ];
}

function router(error) {
  if (!error) return null;
  return {
    title: "The router does not answer",
    detail: `Requests are not placed by their cached blocks: ${error}.`,
    fix: "Another directory node takes over within seconds, if the majority of them is up.",
    command: "hearth status",
  };
}

function workers({ disconnected_workers: workers }) {
  if (workers.length === 0) return null;
  const [{ instance, endpoint, error }] = workers;
  return {
    title: workers.length === 1 ? `No KV events from engine ${instance}` : "No KV events from several engines",
    detail: `${workers.length > 1 ? `${list(workers.map(({ instance }) => instance))}. ` : ""}${endpoint}: ${error ?? "not connected yet"}. The router cannot follow what is cached there.`,
    fix: "Start the engine with KV events at the registered address, or remove it with `POST /unregister`.",
    command: "hearth engine-config vllm --kv-events-port 5557",
  };
}

function list(names) {
  const more = names.length - NAMES_MAX;
  return names.slice(0, NAMES_MAX).join(", ") + (more > 0 ? " and others" : "");
}

function sentence(text) {
  const trimmed = text.trim().replace(/\.$/, "");
  return `${trimmed.charAt(0).toUpperCase()}${trimmed.slice(1)}.`;
}
