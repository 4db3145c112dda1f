//! Every kind of finding. `docs/reference/findings.md` is generated from this list.

use hearth_proto::v1;

/// Maximum length of a finding's facts, in characters. A storage node's status must fit into its report to the leader.
const FACTS_CHARS_MAX: usize = 768;

/// What all findings with one code have in common. The fields are those of [`v1::Finding`].
#[derive(Debug)]
pub(crate) struct FindingKind {
    pub(crate) code: &'static str,
    pub(crate) check: &'static str,
    pub(crate) is_error: bool,
    pub(crate) scope: FindingScope,
    pub(crate) title: &'static str,
    pub(crate) fix: &'static str,
}

/// Who can observe a kind of finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FindingScope {
    /// Each node reports the finding about itself.
    Node,
    /// Every directory node reports the finding, from the replicated state of the cluster. Only the router reports
    /// those about engines.
    Cluster,
    /// Only a process that calls the nodes can observe the finding.
    Caller,
}

impl FindingKind {
    /// Returns a finding of this kind, with `facts` as the description of what was observed. Tenants choose names in
    /// the facts, so control characters are escaped. Long facts are cut to
    /// [`FACTS_CHARS_MAX`] characters.
    pub(crate) fn with(&self, facts: &str) -> v1::Finding {
        v1::Finding {
            code: self.code.into(),
            check: self.check.into(),
            is_error: self.is_error,
            is_cluster_wide: self.scope != FindingScope::Node,
            title: self.title.into(),
            facts: hearth_text::name::escape(facts).chars().take(FACTS_CHARS_MAX).collect(),
            fix: self.fix.into(),
        }
    }

    /// Returns the level as the metrics and the documents name it.
    pub(crate) fn level(&self) -> &'static str {
        if self.is_error { "error" } else { "warning" }
    }
}

/// All kinds, in the order of the reference.
pub(crate) const KINDS: &[FindingKind] = &[
    METADATA_STOPPED,
    NO_LEADER,
    NO_DIRECTORY_NODE,
    NOT_READY,
    TWO_CLUSTERS,
    FOREIGN_SEED,
    FOREIGN_CALLER,
    SEEDS_LOST,
    SYNCS_SLOW,
    DIRECTORY_FULL,
    DRIVE_FAILED,
    EXTENTS_FAILED,
    BLOCKS_CORRUPT,
    BLOCKS_DISCARDED,
    COLD_BLOCKS_LOST,
    DISK_FULL,
    WRITES_DROPPED,
    DRIVE_WEAR,
    WRITES_AMPLIFIED,
    PUTS_REFUSED,
    PUT_CONFLICTS,
    TENANT_DISPLACES,
    REPLICAS_MISSING,
    SLOW_NODES,
    RDMA_UNUSED,
    CERTIFICATE_REFUSED,
    CERTIFICATE_EXPIRING,
    AUTHORITY_EXPIRING,
    ENGINE_EVENTS_DISCONNECTED,
    ENGINE_HASHES_UNKNOWN,
    ROUTER_MEMORY_FULL,
    RETENTION_BUDGET_SMALL,
    NODE_DOWN,
    NETWORK_FAULT,
    LINK_FAILED,
    DUPLICATE_NAME,
    DESCRIPTORS_EXHAUSTED,
    FEW_VOTERS,
    FEW_NODES,
    UPGRADE_UNFINISHED,
    PIN_QUOTA_NEARLY_FULL,
    CACHE_TOO_SMALL,
    ENGINE_OFF,
    ENGINE_ALONE,
    ENGINE_LIMITED,
    PROMPTS_UNUSABLE,
    LOADS_FAILING,
    LOADS_NOT_ALLOWED,
    NO_ANSWER,
    MIXED_VERSIONS,
    ROUTER_SILENT,
];

pub(super) const METADATA_STOPPED: FindingKind = FindingKind {
    code: "metadata_stopped",
    check: "raft",
    is_error: true,
    scope: FindingScope::Node,
    title: "The metadata plane has stopped",
    fix: "remove the cause, such as a full disk; restart the node if it does not recover. It still \
          serves its blocks",
};

pub(super) const NO_LEADER: FindingKind = FindingKind {
    code: "no_leader",
    check: "raft",
    is_error: true,
    scope: FindingScope::Node,
    title: "A group has no leader",
    fix: "start a majority of the voters (`hearth nodes`), and check that they reach each other. If they are \
          lost for good, see `hearth recover --help`",
};

pub(super) const NO_DIRECTORY_NODE: FindingKind = FindingKind {
    code: "no_directory_node",
    check: "directory",
    is_error: true,
    scope: FindingScope::Node,
    title: "No directory node is reachable",
    fix: "start the nodes of `hearth directory show`, and check the firewall for their `--listen` port. If all \
          of them are lost for good, see `hearth recover --help`",
};

pub(crate) const NOT_READY: FindingKind = FindingKind {
    code: "not_ready",
    check: "ready",
    is_error: true,
    scope: FindingScope::Node,
    title: "A node is not ready",
    fix: "wait for a minute if the node is starting. Otherwise remove the cause; the node then continues by \
          itself",
};

pub(super) const TWO_CLUSTERS: FindingKind = FindingKind {
    code: "two_clusters",
    check: "clusters",
    is_error: true,
    scope: FindingScope::Node,
    title: "There is another cluster with the same name",
    fix: "restart the nodes of the wrong cluster with empty data directories. If both clusters are intended, \
          correct `--join`, or remove the hosts of the newer cluster from the older one with `hearth node \
          remove`",
};

pub(super) const FOREIGN_SEED: FindingKind = FindingKind {
    code: "foreign_seed",
    check: "clusters",
    is_error: true,
    scope: FindingScope::Node,
    title: "A seed belongs to another cluster",
    fix: "remove the address from `--join`. If this node should belong to that cluster, start it with an empty \
          data directory",
};

pub(super) const FOREIGN_CALLER: FindingKind = FindingKind {
    code: "foreign_caller",
    check: "clusters",
    is_error: false,
    scope: FindingScope::Node,
    title: "A node of another cluster has a seed in this one",
    fix: "remove the address from `--join` of that node. This cluster is not affected",
};

pub(super) const SEEDS_LOST: FindingKind = FindingKind {
    code: "seeds_lost",
    check: "join",
    is_error: false,
    scope: FindingScope::Node,
    title: "No seed is a running member, so new hosts cannot join",
    fix: "set `--join` to a DNS name, and keep its records up to date, so that it resolves to running nodes",
};

pub(super) const SYNCS_SLOW: FindingKind = FindingKind {
    code: "syncs_slow",
    check: "raft",
    is_error: false,
    scope: FindingScope::Node,
    title: "The Raft log's disk is slow",
    fix: "check the disk of `--data-dir` with `iostat -x`, or move that directory to a disk without other load. \
          Faster nodes take the leadership and the vote meanwhile",
};

pub(super) const DIRECTORY_FULL: FindingKind = FindingKind {
    code: "directory_full",
    check: "directory",
    is_error: true,
    scope: FindingScope::Node,
    title: "The directory has reached its memory limit",
    fix: "raise `--directory-memory` on the directory nodes, and restart them one at a time. While such \
          a node leads, nodes evict old blocks for new ones although they have free space",
};

pub(super) const DRIVE_FAILED: FindingKind = FindingKind {
    code: "drive_failed",
    check: "drives",
    is_error: true,
    scope: FindingScope::Node,
    title: "A drive has failed",
    fix: "restore its mount or connection, and its blocks return; or replace it with an empty one at the same path. The \
          node continues without it, and detects either automatically",
};

pub(super) const EXTENTS_FAILED: FindingKind = FindingKind {
    code: "extents_failed",
    check: "disk-errors",
    is_error: false,
    scope: FindingScope::Node,
    title: "Disk errors took parts of a drive out of service",
    fix: "check `dmesg` and `smartctl -a` there; after the repair, start the node once with \
          `--nvme-reuse-failed-extents`",
};

pub(super) const BLOCKS_CORRUPT: FindingKind = FindingKind {
    code: "blocks_corrupt",
    check: "disk-errors",
    is_error: false,
    scope: FindingScope::Node,
    title: "Blocks failed their checksum",
    fix: "check `dmesg` and `smartctl -a` there, and replace the drive if it is failing. Engines received \
          misses, not wrong data",
};

pub(super) const BLOCKS_DISCARDED: FindingKind = FindingKind {
    code: "blocks_discarded",
    check: "disk-errors",
    is_error: false,
    scope: FindingScope::Node,
    title: "Stored blocks were discarded at startup",
    fix: "check `dmesg` and `smartctl -a` there, and then delete what was moved. Engines compute the lost blocks \
          again",
};

pub(super) const COLD_BLOCKS_LOST: FindingKind = FindingKind {
    code: "cold_blocks_lost",
    check: "disk-errors",
    is_error: false,
    scope: FindingScope::Node,
    title: "Blocks in remote storage are hidden or lost",
    fix: "check the file server, and that the mount has the same files as before. Hidden blocks return with their \
          slab. Engines compute the lost ones again",
};

pub(super) const DISK_FULL: FindingKind = FindingKind {
    code: "disk_full",
    check: "disk-space",
    is_error: false,
    scope: FindingScope::Node,
    title: "A file system is full",
    fix: "free space on the file system of the slabs, or lower `--nvme-capacity`",
};

pub(super) const WRITES_DROPPED: FindingKind = FindingKind {
    code: "writes_dropped",
    check: "disk-writes",
    is_error: false,
    scope: FindingScope::Node,
    title: "New blocks stay in memory only",
    fix: "check the speed and the free space of the disk with `hearth doctor` on that host",
};

pub(super) const DRIVE_WEAR: FindingKind = FindingKind {
    code: "drive_wear",
    check: "disk-writes",
    is_error: false,
    scope: FindingScope::Node,
    title: "Drives are written more than 3 times per day",
    fix: "compare that with the drives' endurance. Set or lower `--write-budget`, or add drives; `hearth size` \
          calculates both",
};

pub(super) const WRITES_AMPLIFIED: FindingKind = FindingKind {
    code: "writes_amplified",
    check: "disk-writes",
    is_error: false,
    scope: FindingScope::Caller,
    title: "The drives write much more than clients put",
    fix: "for `drains`, replace nodes less often; for `erasures`, raise `--max-age` or purge less often; for \
          `prefetches`, prefetch to memory instead of NVMe; for `padding`, put larger blocks",
};

pub(super) const RETENTION_BUDGET_SMALL: FindingKind = FindingKind {
    code: "retention_budget_small",
    check: "router",
    is_error: false,
    scope: FindingScope::Node,
    title: "A gateway cannot retain one system prompt",
    fix: "raise the gateway's `--retained-percent` or the tenant's `retained_tokens`, or add capacity. Until then, \
          such a prompt is evicted like any other",
};

pub(super) const PUTS_REFUSED: FindingKind = FindingKind {
    code: "puts_refused",
    check: "puts",
    is_error: false,
    scope: FindingScope::Node,
    title: "Puts find no free memory",
    fix: "remove pins (`hearth pins`), or raise `--host-capacity`",
};

pub(super) const PUT_CONFLICTS: FindingKind = FindingKind {
    code: "put_conflicts",
    check: "puts",
    is_error: false,
    scope: FindingScope::Node,
    title: "Puts differ in length from the stored blocks",
    fix: "compare the engines' models and settings; two of them use the same keys for blocks of \
          different sizes",
};

pub(super) const TENANT_DISPLACES: FindingKind = FindingKind {
    code: "tenant_displaces",
    check: "capacity",
    is_error: false,
    scope: FindingScope::Node,
    title: "A tenant displaces other tenants' blocks",
    fix: "compare the tenants with `hearth namespace list`. Limit this one with `hearth namespace put NAME --quota \
          SIZE`, or add capacity if it needs the space",
};

pub(super) const REPLICAS_MISSING: FindingKind = FindingKind {
    code: "replicas_missing",
    check: "replicas",
    is_error: false,
    scope: FindingScope::Node,
    title: "Blocks have too few replicas",
    fix: "follow the repair with `hearth node progress`. If it is slow, raise `hearth policy set \
          --transfer-rate`, or the `--write-budget` of the other nodes. If copies fail, check that `hearth fabric \
          probe` reaches these nodes",
};

pub(super) const SLOW_NODES: FindingKind = FindingKind {
    code: "slow_nodes",
    check: "slow-nodes",
    is_error: false,
    scope: FindingScope::Node,
    title: "Clients find nodes much slower than the others",
    fix: "compare the nodes with `hearth fabric probe`, then check the link and the disks of the slow one. \
          Clients avoid it where they find another replica",
};

pub(super) const RDMA_UNUSED: FindingKind = FindingKind {
    code: "rdma_unused",
    check: "rdma",
    is_error: false,
    scope: FindingScope::Node,
    title: "The node leaves RDMA devices unused",
    fix: "remove the cause; only a changed setting or limit needs a restart. If the node is meant to use TCP, set --rdma-listen off",
};

const RENEW_CERTIFICATE: &str = "run `hearth certs renew ROLE FOLDER` or your own issuer, and replace the changed files in \
    `--tls-dir` on each host that uses the certificate; no restart is needed";

pub(super) const CERTIFICATE_REFUSED: FindingKind = FindingKind {
    code: "certificate_refused",
    check: "certificates",
    is_error: true,
    scope: FindingScope::Node,
    title: "A certificate is refused",
    fix: RENEW_CERTIFICATE,
};

pub(super) const CERTIFICATE_EXPIRING: FindingKind = FindingKind {
    code: "certificate_expiring",
    check: "certificates",
    is_error: false,
    scope: FindingScope::Node,
    title: "A certificate expires soon",
    fix: RENEW_CERTIFICATE,
};

pub(super) const AUTHORITY_EXPIRING: FindingKind = FindingKind {
    code: "authority_expiring",
    check: "certificates",
    is_error: false,
    scope: FindingScope::Node,
    title: "The certificate authority needs replacing",
    fix: "add a new authority to `ca.crt` on all hosts (`hearth certs trust`), then renew all certificates with it",
};

pub(super) const ENGINE_EVENTS_DISCONNECTED: FindingKind = FindingKind {
    code: "engine_events_disconnected",
    check: "router",
    is_error: false,
    scope: FindingScope::Node,
    title: "The router receives no KV events from engines",
    fix: "check that the engine runs, and that the directory nodes reach the port of a registered one; remove a registered \
          engine that no longer exists with `POST /unregister`",
};

pub(super) const ENGINE_HASHES_UNKNOWN: FindingKind = FindingKind {
    code: "engine_hashes_unknown",
    check: "router",
    is_error: false,
    scope: FindingScope::Node,
    title: "The router cannot find the engines' stored blocks",
    fix: "start all engines of the model with `hearth run`, which adds `--prefix-caching-hash-algo \
          sha256_cbor`. Until then they store and load blocks, but only their KV events guide the placement",
};

pub(super) const ROUTER_MEMORY_FULL: FindingKind = FindingKind {
    code: "router_memory_full",
    check: "router",
    is_error: false,
    scope: FindingScope::Node,
    title: "The router forgets blocks that engines still hold",
    fix: "raise `--router-memory` on the directory nodes",
};

pub(super) const NODE_DOWN: FindingKind = FindingKind {
    code: "node_down",
    check: "nodes",
    is_error: true,
    scope: FindingScope::Cluster,
    title: "Nodes are down",
    fix: "start hearthd there, or read its log and `/readyz`. Only if a node is lost for good, run `hearth \
          node remove ID --force`",
};

pub(super) const NETWORK_FAULT: FindingKind = FindingKind {
    code: "network_fault",
    check: "network",
    is_error: true,
    scope: FindingScope::Cluster,
    title: "Other nodes cannot use a host",
    fix: "check that host: its firewall for the ports of `--listen` (control) and `--data-listen` (data), its MTU \
          (`ping -M do -s SIZE`), and its link. The node returns automatically",
};

pub(super) const LINK_FAILED: FindingKind = FindingKind {
    code: "link_failed",
    check: "network",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Links between running nodes fail",
    fix: "check the firewalls of both hosts, and the route and the MTU between them",
};

pub(super) const DUPLICATE_NAME: FindingKind = FindingKind {
    code: "duplicate_name",
    check: "nodes",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Running nodes have the same name",
    fix: "drain and remove one of them by its id, and start it with an empty data directory and another `--name`. \
          Both serve meanwhile",
};

pub(super) const DESCRIPTORS_EXHAUSTED: FindingKind = FindingKind {
    code: "descriptors_exhausted",
    check: "descriptors",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "A node has no file descriptors left",
    fix: "raise the open file limit there (`ulimit -n`), or close the connections that use them",
};

pub(super) const FEW_VOTERS: FindingKind = FindingKind {
    code: "few_voters",
    check: "raft",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "The loss of one voter would stop metadata changes",
    fix: "run at least three nodes without `--storage-only`",
};

pub(super) const FEW_NODES: FindingKind = FindingKind {
    code: "few_nodes",
    check: "replicas",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Too few nodes accept blocks",
    fix: "start or add a node, cancel a drain with `hearth node undrain`, or lower the replicas with `hearth \
          policy set --replicas`",
};

pub(super) const UPGRADE_UNFINISHED: FindingKind = FindingKind {
    code: "upgrade_unfinished",
    check: "versions",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "An upgrade is not finalized",
    fix: "upgrade and restart the older nodes one at a time. Run `hearth upgrade finalize` once you no longer \
          need to return to the old version",
};

pub(super) const CACHE_TOO_SMALL: FindingKind = FindingKind {
    code: "cache_too_small",
    check: "capacity",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "The sessions exceed the cache",
    fix: "add the stated capacity, or run fewer sessions at a time. `hearth size` shows the hit rates of other sizes. \
          The estimate covers about the last six hours",
};

pub(super) const PIN_QUOTA_NEARLY_FULL: FindingKind = FindingKind {
    code: "pin_quota_nearly_full",
    check: "pins",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Pin quotas are nearly used up",
    fix: "remove pins (`hearth pins`), or raise the quota with `hearth namespace put NAME --pin-quota`",
};

pub(super) const ENGINE_OFF: FindingKind = FindingKind {
    code: "engine_off",
    check: "engines",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Engines serve without Hearth",
    fix: "depends on the cause, such as an unsupported release or too little GPU memory; the finding states it",
};

pub(super) const ENGINE_ALONE: FindingKind = FindingKind {
    code: "engine_alone",
    check: "engines",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Engines share no blocks with others",
    fix: "depends on the cause, such as unknown weights or different settings; the finding states it",
};

pub(super) const ENGINE_LIMITED: FindingKind = FindingKind {
    code: "engine_limited",
    check: "engines",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Engines use Hearth only partially",
    fix: "depends on the cause, such as a slower path or saves that fail; the finding states it",
};

pub(super) const PROMPTS_UNUSABLE: FindingKind = FindingKind {
    code: "prompts_unusable",
    check: "engines",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Engines compute prompts that are stored",
    fix: "these prompts have no snapshot of the model's windows or states. If the eviction age in `hearth \
          status` is short, add capacity. If the engines skip saves, raise their `staging_bytes`. Otherwise \
          report the model and the engine's flags as a bug",
};

pub(super) const LOADS_FAILING: FindingKind = FindingKind {
    code: "loads_failing",
    check: "engines",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Engine lookups or loads are late or fail",
    fix: "run `hearth fabric probe` on the engines' hosts; the engine logs name the failed loads. On a slow \
          network, raise their `lookup_timeout_ms` and `load_timeout_ms`",
};

pub(super) const LOADS_NOT_ALLOWED: FindingKind = FindingKind {
    code: "loads_not_allowed",
    check: "engines",
    is_error: false,
    scope: FindingScope::Cluster,
    title: "Many requests are not allowed to load",
    fix: "reset the engines' prefix caches after each weight update. Requests for the log probabilities \
          or all routed experts of a prompt never load, because blocks omit them. Nothing is loaded after an \
          image with a `uuid`",
};

pub(super) const NO_ANSWER: FindingKind = FindingKind {
    code: "no_answer",
    check: "nodes",
    is_error: true,
    scope: FindingScope::Caller,
    title: "Nodes do not respond",
    fix: "start hearthd there, or read its log and `/readyz`; check the firewall for its `--listen` port. If \
          the host has another use now, remove the node with `hearth node remove ID --force`",
};

pub(super) const MIXED_VERSIONS: FindingKind = FindingKind {
    code: "mixed_versions",
    check: "versions",
    is_error: false,
    scope: FindingScope::Caller,
    title: "The nodes run different versions",
    fix: "upgrade and restart the older nodes one at a time, then run `hearth upgrade finalize`",
};

pub(crate) const ROUTER_SILENT: FindingKind = FindingKind {
    code: "router_silent",
    check: "router",
    is_error: false,
    scope: FindingScope::Caller,
    title: "The router does not respond",
    fix: "wait a few seconds: another directory node takes over if the majority of them is up",
};
