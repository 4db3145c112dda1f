//! The public client of a cluster. Each method delegates to the module of its subject.

use std::sync::Arc;
use std::time::Duration;

use hearth_fabric::{BlockBuf, GpuPath, TransportKind};
use hearth_proto::{BlockKey, Retention, router, v1};

use crate::blocks::{
    ChangeResult, Freshness, GetOptions, GetResult, GpuProbe, LookupResult, PrefetchResult, PrefetchTarget,
    ProbeError, ProbeOptions, PutBlock, PutOptions, PutResult, TransportProbe,
};
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::{DiscoveryError, LookupError, RequestError, StatusError};
use crate::health::NodeFailure;
use crate::routing::Routing;
use crate::rpc::{CallError, ClaimGrant, ClaimResult, ClientState, PrefillDecision, WatchResult};

/// A client of one cluster.
///
/// Clones are cheap and share their connections. Methods need a tokio runtime.
///
/// Reads and writes of blocks never fail because of the store: an unavailable store is a miss. Calls that
/// change the state of the cluster return a [`CallError`], which states whether the change was applied. All of
/// them are idempotent.
#[derive(Clone)]
pub struct Client {
    pub(crate) state: Arc<ClientState>,
}

impl Client {
    // The cluster.

    /// Creates a client that connects on first use, so that an engine starts without waiting for the store.
    ///
    /// # Errors
    /// [`DiscoveryError::NoSeed`] and [`DiscoveryError::BadSeed`]: fix the configuration.
    pub fn new(config: ClientConfig) -> Result<Self, DiscoveryError> {
        Ok(Self { state: Arc::new(ClientState::new(config)?) })
    }

    /// Creates a client and fetches the list of nodes.
    ///
    /// # Errors
    /// As [`Client::new`] and [`Client::nodes`].
    pub async fn connect(config: ClientConfig) -> Result<Self, DiscoveryError> {
        let client = Self::new(config)?;
        client.nodes().await?;
        Ok(client)
    }

    /// The configuration of the client.
    pub fn config(&self) -> &ClientConfig {
        &self.state.config
    }

    /// Lists the nodes of the cluster. Any node can answer, within the default deadline.
    ///
    /// # Errors
    /// [`DiscoveryError::Unreachable`] names each node that was tried, and the cause;
    /// [`DiscoveryError::OtherCluster`] and [`DiscoveryError::TwoClusters`] name both clusters.
    pub async fn nodes(&self) -> Result<v1::ListNodesResponse, DiscoveryError> {
        self.state.nodes().await
    }

    /// Returns why the client has paused its calls to nodes: the latest failure of each service of a node that has not
    /// answered since that failure.
    pub fn failures(&self) -> Vec<NodeFailure> {
        self.state.topology.current_failures()
    }

    /// Returns the status of a node from [`Client::nodes`].
    ///
    /// # Errors
    /// [`StatusError`] if the node does not answer within the default deadline, or another node has its address.
    pub async fn node_status(&self, node: &v1::Node) -> Result<v1::ReadStatusResponse, StatusError> {
        self.state.node_status(node).await
    }

    /// Returns the status of whichever node has this address.
    ///
    /// # Errors
    /// [`StatusError`] if the node does not answer within the default deadline.
    pub async fn status(&self, address: &str) -> Result<v1::ReadStatusResponse, StatusError> {
        self.state.status(address).await
    }

    /// Measures the latency and throughput of every transport to each node that is up.
    ///
    /// The nodes are measured one after the other, so that they do not compete for this client's bandwidth.
    /// The blocks that the probe stores are removed afterwards.
    ///
    /// # Errors
    /// As [`Client::nodes`]. The error of a single transport is in its [`TransportProbe::speed`].
    pub async fn probe(&self, options: ProbeOptions) -> Result<Vec<TransportProbe>, DiscoveryError> {
        self.state.probe(options).await
    }

    /// Sends a block from a GPU to a node and back, and returns the path that loads over this transport take. RDMA and TCP
    /// are tested with a node on another host, if the cluster has one. The result is `None` if no such node has the transport.
    ///
    /// The rates of the paths are afterwards in [`crate::Gpu::paths`]. GPUDirect is disabled if it fails while host memory
    /// works, or if it is much slower.
    ///
    /// # Errors
    /// As [`Client::nodes`]. The error of the transport is inside the result.
    pub async fn probe_gpu(
        &self,
        probe: &GpuProbe,
    ) -> Result<Option<Result<GpuPath, ProbeError>>, DiscoveryError> {
        self.state.probe_gpu(probe).await
    }

    /// Connects to a node over each transport that both ends support, within the default deadline, and transfers no
    /// blocks. The results are in the order of preference: calls use the first transport that works.
    pub async fn check_transports(&self, node: &v1::Node) -> Vec<(TransportKind, Result<(), ProbeError>)> {
        self.state.check_transports(node).await
    }

    // Reading blocks.

    /// Finds the replicas of each block of a chain within `timeout` (default: the client's deadline). If no
    /// node answers in time, every block is a miss and [`LookupResult::error`] has the reason.
    ///
    /// The lookup counts as a use of the stored blocks, which delays their eviction. A caller that only wants to know
    /// where blocks are calls [`Self::locate`].
    pub async fn lookup(&self, chain: &Chain, timeout: Option<Duration>) -> LookupResult {
        self.state.lookup(chain, self.state.deadline(timeout)).await
    }

    /// As [`Self::lookup`], but does not count as a use of the blocks. It is meant for routers, operators and polls.
    pub async fn locate(&self, chain: &Chain, timeout: Option<Duration>) -> LookupResult {
        self.state.locate(chain, self.state.deadline(timeout)).await
    }

    /// As [`Self::locate`], with a minimum freshness.
    ///
    /// # Errors
    /// [`LookupError`], by the deadline: retry, or use [`Self::lookup`]. An engine should use
    /// [`Self::lookup`], because an answer in time is worth more to it than a fresh one.
    pub async fn lookup_fresh(
        &self,
        chain: &Chain,
        freshness: &Freshness,
        timeout: Option<Duration>,
    ) -> Result<LookupResult, LookupError> {
        self.state.lookup_fresh(chain, freshness, self.state.deadline(timeout)).await
    }

    /// Reads blocks of a chain that was looked up.
    ///
    /// `blocks` has the position of each block in the chain, and the buffer for it. `done` is called once per
    /// block as it completes, in any order, within the timeout of the options.
    ///
    /// # Errors
    /// [`RequestError::OutsideChain`]: fix the request. A failure of the store is a miss.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the transfers. Their buffers are dropped when the connection no longer
    /// uses them.
    pub async fn get(
        &self,
        lookup: &LookupResult,
        blocks: Vec<(usize, BlockBuf)>,
        options: GetOptions,
        done: impl FnMut(usize, GetResult),
    ) -> Result<(), RequestError> {
        self.state.get(lookup, blocks, options, done).await
    }

    /// Looks a chain up and reads its stored prefix, in chain order.
    ///
    /// The list ends before the first block that is not stored. Blocks have at most `block_bytes` bytes. The
    /// lookup and the get together take at most the timeout of the options. An engine that has its own
    /// buffers calls [`Client::lookup`] and [`Client::get`] instead.
    pub async fn get_chain(&self, chain: &Chain, block_bytes: usize, options: GetOptions) -> Vec<GetResult> {
        self.state.get_chain(chain, block_bytes, options).await
    }

    /// Returns the client of the cluster's KV-aware request router.
    pub fn routing(&self) -> Routing {
        Routing::new(Arc::clone(&self.state))
    }

    // Engines and their models.

    /// Registers the layout of an engine, and reports its prompt tokens and speeds. The client overwrites `node_id` in
    /// the report with the id of its own node. The engine repeats the call at the interval in the response.
    ///
    /// # Errors
    /// [`CallError`]; the next report replaces this one.
    pub async fn report_engine(
        &self,
        report: router::ReportEngineRequest,
        timeout: Option<Duration>,
    ) -> Result<router::ReportEngineResponse, CallError> {
        self.state.report_engine(report, timeout).await
    }

    /// Lists the layouts that engines have registered under a served name in the client's namespace, the most recently
    /// used one first.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn layouts(&self, model: &str) -> Result<Vec<router::EngineLayout>, CallError> {
        self.state.layouts(model).await
    }

    /// Lists the served models of all namespaces, with their prompt tokens. Tenants may not call this.
    ///
    /// # Errors
    /// [`CallError`], also if the router does not answer.
    pub async fn served_models(&self) -> Result<Vec<router::ServedModel>, CallError> {
        self.state.served_models().await
    }

    // Storing blocks.

    /// Stores blocks of a chain. The results are in the order of `blocks`.
    ///
    /// A block that a node already stores keeps its bytes and its node, and the result has `existed`. The put applies
    /// [`AckLevel::Durable`](hearth_proto::AckLevel::Durable) and a retention other than the default to that stored
    /// version. A put of a stored key with another length fails.
    ///
    /// A put takes one round trip if [`Self::lookup`] of this client has missed all its blocks in the last 30 seconds, and
    /// they fit on the caller's own node. Any other put looks its blocks up first, and does not send the stored ones.
    ///
    /// # Errors
    /// [`RequestError`] for an empty or oversized block or a position outside the chain; nothing was sent
    /// then. A failure of the store is a [`PutResult::NotStored`].
    pub async fn put(
        &self,
        chain: &Chain,
        blocks: &[PutBlock],
        options: PutOptions,
    ) -> Result<Vec<PutResult>, RequestError> {
        self.state.put(chain, blocks, options).await
    }

    /// Stores blocks of a chain and calls `done` once per block, with its position in `blocks`: as soon as a
    /// block is stored, and at the end for the others.
    ///
    /// The put stays on a node while acknowledgements arrive. Blocks that the node rejects, or does not
    /// acknowledge within its share of the time, go to the next node.
    ///
    /// # Errors
    /// As [`Client::put`]; `done` was not called then.
    ///
    /// # Cancel safety
    /// Dropping the future stops the blocks that are not sent yet. Blocks that were sent may be stored.
    pub async fn put_each(
        &self,
        chain: &Chain,
        blocks: &[PutBlock],
        options: PutOptions,
        done: impl FnMut(usize, PutResult),
    ) -> Result<(), RequestError> {
        self.state.put_each(chain, blocks, options, done).await
    }

    /// Marks the blocks of a chain from `first_block` on as no longer needed, within `timeout` (default: the configured
    /// timeout). Nodes evict them before all others of the same priority.
    ///
    /// Use it when a session has ended, or for blocks that no later prompt contains, such as reasoning tokens. Blocks
    /// before `first_block`, which other sessions share, keep their rank. Any later use of a block cancels its demotion.
    ///
    /// Returns one result for each block from `first_block` on.
    ///
    /// *Cancel safety*: a dropped call may have demoted some blocks.
    pub async fn demote(
        &self,
        chain: &Chain,
        first_block: usize,
        timeout: Option<Duration>,
    ) -> Vec<ChangeResult> {
        let keys = chain.keys().iter().skip(first_block).copied().collect();
        let Ok(unneeded) = Chain::from_keys(keys) else {
            // The chain ends before `first_block`.
            return Vec::new();
        };
        self.state.demote(&unneeded, timeout).await
    }

    /// Brings the blocks of a chain to a tier of a node before they are requested, within `timeout` (default: the
    /// configured timeout). Nodes do this behind all other work. The results are in chain order.
    ///
    /// Use it while a tool runs, so that the next prompt finds its blocks in memory.
    ///
    /// # Errors
    /// [`RequestError::PrefetchTier`] and [`RequestError::UnknownNode`].
    ///
    /// *Cancel safety*: dropping the future stops the nodes. Blocks that were moved stay where they are.
    pub async fn prefetch(
        &self,
        chain: &Chain,
        target: PrefetchTarget,
        timeout: Option<Duration>,
    ) -> Result<Vec<PrefetchResult>, RequestError> {
        self.state.prefetch(chain, target, timeout).await
    }

    /// Removes the blocks of a chain from all nodes, for all users of the namespace, within `timeout`
    /// (default: the client's deadline). The results are in chain order.
    ///
    /// A node that is down or silent does not delay the others. Its replica returns when the node does; so
    /// may a replica that was being copied between nodes.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop removals that were sent.
    pub async fn remove(&self, chain: &Chain, timeout: Option<Duration>) -> Vec<ChangeResult> {
        self.state.remove(chain, timeout).await
    }

    // Single-flight prefill: of all workers that miss a block, one computes it.

    /// Decides what the caller should do with a chain: claims its first missing block, or waits for the
    /// worker that computes it.
    ///
    /// Returns within `timeout` and never fails: if the cluster cannot decide in time, the answer is
    /// [`PrefillDecision::ComputeUnclaimed`].
    pub async fn single_flight(
        &self,
        chain: &Chain,
        claimant: &[u8],
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> PrefillDecision {
        self.state.single_flight(chain, claimant, ttl, timeout).await
    }

    /// Requests the exclusive right to compute the first block of a chain that no node stores. The result states whether
    /// the caller has received this claim, another worker holds it, or the whole chain is stored.
    ///
    /// `claimant` has 1 to 128 bytes and is unique among workers; the same claimant gets the same claim
    /// again. The claim ends after `ttl` unless it is renewed, and when the block is put.
    ///
    /// # Errors
    /// [`CallError`]: compute the block without a claim.
    pub async fn claim(
        &self,
        chain: &Chain,
        claimant: &[u8],
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<ClaimResult, CallError> {
        self.state.claim(chain, claimant, ttl, timeout).await
    }

    /// Extends a claim, and returns the grant with its new expiry. Returns `None` if the claim has already ended.
    ///
    /// # Errors
    /// [`CallError`]: continue the computation, because the result can be put without a claim.
    pub async fn renew_claim(
        &self,
        grant: &ClaimGrant,
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<Option<ClaimGrant>, CallError> {
        self.state.renew_claim(grant, ttl, timeout).await
    }

    /// Releases a claim, for example after a failed computation. Returns false if the claim had ended.
    ///
    /// # Errors
    /// [`CallError`]: the claim expires by itself.
    pub async fn release_claim(
        &self,
        grant: &ClaimGrant,
        timeout: Option<Duration>,
    ) -> Result<bool, CallError> {
        self.state.release_claim(grant, timeout).await
    }

    /// Waits until a claimed block is stored, its claim has ended, or `timeout` has passed. The result states which of
    /// these has happened.
    ///
    /// # Errors
    /// [`CallError`]: compute the block instead.
    pub async fn watch_block(
        &self,
        key: BlockKey,
        timeout: Option<Duration>,
    ) -> Result<WatchResult, CallError> {
        self.state.watch_block(key, timeout).await
    }

    // Retention.

    /// Pins the blocks of a chain: no node evicts them for `ttl`, within the pin quota of the namespace.
    /// Pinning again with the same id renews the pin and replaces its blocks.
    ///
    /// At least one block must be stored. If the cluster knows none, the call waits up to five seconds for one to appear.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn pin(
        &self,
        pin_id: [u8; 16],
        chain: &Chain,
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<v1::PinBlocksResponse, CallError> {
        self.state.pin(pin_id, chain, ttl, timeout).await
    }

    /// Renews a pin without changing its blocks.
    ///
    /// # Errors
    /// [`CallError`]; `Refused` with `UnknownPin` if the pin has ended: pin the blocks again.
    pub async fn renew_pin(
        &self,
        pin_id: [u8; 16],
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<v1::PinBlocksResponse, CallError> {
        self.state.renew_pin(pin_id, ttl, timeout).await
    }

    /// Removes a pin. Returns false if it does not exist or has ended.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn unpin(&self, pin_id: [u8; 16], timeout: Option<Duration>) -> Result<bool, CallError> {
        self.state.unpin(pin_id, timeout).await
    }

    /// Lists the pins of the caller's namespace, as known to the node that answers.
    ///
    /// # Errors
    /// [`CallError`] if no node answers.
    pub async fn pins(&self, timeout: Option<Duration>) -> Result<v1::ListPinsResponse, CallError> {
        self.state.pins(timeout).await
    }

    /// Changes the retention of the blocks of a chain on all nodes that store them. A node that is down may miss the change.
    ///
    /// For a block that is not stored, the caller's own node keeps the retention for up to an hour, and applies it when the
    /// block appears on any node.
    ///
    /// # Errors
    /// [`RequestError::RetentionTooLong`] beyond 366 days. [`CallError::Refused`] with the reason `Limit` if the own node
    /// cannot keep more retentions: repeat the call when the blocks are stored. [`CallError::Unavailable`] or
    /// [`CallError::Unknown`] if some block has reached no node. The call is idempotent.
    pub async fn set_retention(
        &self,
        chain: &Chain,
        retention: Retention,
        timeout: Option<Duration>,
    ) -> Result<(), CallError> {
        self.state.set_retention(chain, retention, timeout).await
    }

    // Administration.

    /// Creates or updates a namespace. Returns false if nothing changed.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn put_namespace(&self, spec: v1::NamespaceSpec) -> Result<bool, CallError> {
        self.state.put_namespace(spec).await
    }

    /// Deletes a namespace that has no pins, and starts the purge of its blocks. Returns false if it does not exist.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn delete_namespace(&self, name: &str) -> Result<bool, CallError> {
        self.state.delete_namespace(name).await
    }

    /// Orders all nodes to erase the blocks of a model or a layout. [`Client::purges`] shows when they have done so.
    ///
    /// # Errors
    /// [`CallError`]. A repeated call also erases the blocks that were put in between.
    pub async fn start_purge(&self, request: v1::StartPurgeRequest) -> Result<(), CallError> {
        self.state.start_purge(request).await
    }

    /// Lists the purges, and the nodes that have not finished them.
    ///
    /// # Errors
    /// [`CallError`], also if the cluster has no leader.
    pub async fn purges(&self) -> Result<v1::ListPurgesResponse, CallError> {
        self.state.purges().await
    }

    /// Lists all namespaces and their pinned bytes, as known to the node that answers.
    ///
    /// # Errors
    /// [`CallError`] if no node answers.
    pub async fn namespaces(&self) -> Result<Vec<v1::NamespaceUse>, CallError> {
        self.state.namespaces().await
    }

    /// Replaces the cluster policy. Returns false if nothing changed.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn put_policy(&self, policy: v1::ClusterPolicy) -> Result<bool, CallError> {
        self.state.put_policy(policy).await
    }

    /// Returns the cluster policy, as known to the node that answers.
    ///
    /// # Errors
    /// [`CallError`] if no node answers.
    pub async fn policy(&self) -> Result<v1::ReadPolicyResponse, CallError> {
        self.state.policy().await
    }

    /// Starts to drain a node: its blocks are copied to other nodes. False if the node is being drained
    /// already.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn drain_node(&self, node_id: u64) -> Result<bool, CallError> {
        self.state.drain_node(node_id).await
    }

    /// Cancels a drain. Returns false if the node is not being drained.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn undrain_node(&self, node_id: u64) -> Result<bool, CallError> {
        self.state.undrain_node(node_id).await
    }

    /// Returns the progress of drains and repairs, as known to the node that answers.
    ///
    /// # Errors
    /// [`CallError`] if no node answers.
    pub async fn progress(&self) -> Result<v1::ReadProgressResponse, CallError> {
        self.state.progress().await
    }

    /// Removes a node from the cluster permanently, and returns whether the call has changed anything. `force` also
    /// removes a node that is not drained.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn remove_node(&self, node_id: u64, force: bool) -> Result<bool, CallError> {
        self.state.remove_node(node_id, force).await
    }

    /// Changes the wanted number of directory nodes, and returns whether it differs from the previous one.
    ///
    /// # Errors
    /// [`CallError`]; a refusal names the fix.
    pub async fn resize_directory(&self, nodes: u32) -> Result<bool, CallError> {
        self.state.resize_directory(v1::ResizeDirectoryRequest { nodes }).await
    }

    /// Returns the directory nodes and the number of directory groups.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn directory(&self) -> Result<v1::ReadDirectoryResponse, CallError> {
        self.state.directory().await
    }

    /// Allows the nodes to write commands up to `version` to the Raft logs, which completes an upgrade. Zero stands for
    /// the newest version that the answering node knows.
    ///
    /// # Errors
    /// [`CallError`]; a refusal names the nodes that do not support the version.
    pub async fn finalize_version(&self, version: u32) -> Result<v1::FinalizeVersionResponse, CallError> {
        self.state.finalize_version(version).await
    }
}
