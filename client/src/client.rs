//! The public cluster client. Each method delegates to the type that owns its subject.

use std::sync::Arc;
use std::time::Duration;

use hearth_fabric::BlockBuf;
use hearth_proto::Retention;
use hearth_tls::Tls;

use crate::blocks::{
    BlockChanger, BlockLocations, BlockLocator, BlockReader, BlockWriter, ChangeResult, Diagnostics,
    GetOptions, GetResult, LocalNodeFetcher, LookupResult, LookupRun, PrefetchResult, PrefetchTarget,
    Prefetcher, PutBlock, PutOptions, PutResult, RetentionSetter, StoreProbe,
};
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::{DiscoveryError, RequestError};
use crate::nodes::{ControlPeer, Topology, TransferLog};
use crate::routing::Routing;
use crate::rpc::{
    Admin, CallError, Claims, ClusterCaller, ClusterChoice, Discovery, EngineRegistry, PeerCaller, PinGrant,
    Pins,
};

/// A client for one cluster.
///
/// Clones are cheap and share their connections. Methods need a tokio runtime.
///
/// Block reads and writes never fail because of the store: an unavailable store is a miss. Calls that change cluster state
/// return a [`CallError`], which states whether the change was applied. All of them are idempotent.
#[derive(Clone)]
pub struct Client {
    parts: Arc<ClientParts>,
}

/// The parts that all clones of a client share.
struct ClientParts {
    config: Arc<ClientConfig>,
    locator: Arc<BlockLocator>,
    changer: Arc<BlockChanger>,
    reader: BlockReader,
    writer: BlockWriter,
    prefetcher: Prefetcher,
    fetcher: LocalNodeFetcher,
    retention: RetentionSetter,
    pins: Pins,
    admin: Admin,
    diagnostics: Diagnostics,
    claims: Claims,
    engines: EngineRegistry,
    routing: Routing,
    store_probe: StoreProbe,
}

impl Client {
    /// Creates a client that connects on first use, so that an engine starts without waiting for the store.
    ///
    /// # Errors
    /// [`DiscoveryError::NoSeed`] and [`DiscoveryError::BadSeed`]: fix the configuration.
    pub fn new(config: ClientConfig) -> Result<Self, DiscoveryError> {
        if config.seeds.is_empty() {
            return Err(DiscoveryError::NoSeed);
        }

        let mut seeds = Vec::new();
        for address in &config.seeds {
            let Some(seed) = parse_seed(address, config.tls.as_ref()) else {
                return Err(DiscoveryError::BadSeed { seed: address.clone() });
            };
            seeds.push(Arc::new(seed));
        }
        Ok(Self { parts: Arc::new(ClientParts::new(config, seeds)) })
    }

    /// Creates a client and fetches the node list.
    ///
    /// # Errors
    /// As [`Client::new`] and [`Admin::nodes`].
    pub async fn connect(config: ClientConfig) -> Result<Self, DiscoveryError> {
        let client = Self::new(config)?;
        client.admin().nodes().await?;
        Ok(client)
    }

    /// The client's configuration.
    pub fn config(&self) -> &ClientConfig {
        &self.parts.config
    }

    /// Connects to the local node unless already connected, so that the next get does not wait for the handshakes. Engine
    /// workers call this periodically, because their loads have short deadlines, and nodes restart.
    #[doc(hidden)]
    pub async fn connect_local_node(&self) {
        self.parts.store_probe.connect_local_node().await;
    }

    // Reading blocks.

    /// Finds the replicas of each block in a chain within `timeout` (default: the client's deadline). If no node responds in
    /// time, every block is a miss and [`LookupResult::error`] has the reason.
    ///
    /// The lookup counts as a use of the stored blocks, which delays their eviction. A caller that only wants to know
    /// where blocks are calls [`Self::locate`].
    pub async fn lookup(&self, chain: &Chain, timeout: Option<Duration>) -> LookupResult {
        self.parts.locator.lookup(chain, self.parts.config.deadline_after(timeout)).await
    }

    /// As [`Self::lookup`], but does not count as a use of the blocks. It is meant for routers, operators and polls.
    pub async fn locate(&self, chain: &Chain, timeout: Option<Duration>) -> LookupResult {
        self.parts.locator.locate(chain, self.parts.config.deadline_after(timeout)).await
    }

    /// Looks up several key runs in one call, as engines do. The result has all runs' keys in order.
    ///
    /// The local node resolves its blocks without the directory, so their other replicas are not listed.
    ///
    /// # Errors
    /// [`RequestError::EmptyChain`], and [`RequestError::LookupTooLong`].
    pub async fn lookup_runs(
        &self,
        runs: &[LookupRun],
        timeout: Option<Duration>,
    ) -> Result<LookupResult, RequestError> {
        self.parts.locator.lookup_runs(runs, self.parts.config.deadline_after(timeout)).await
    }

    /// Looks up all blocks in a load that consists of many gets, which counts as their use. The gets then depend only on the
    /// nodes with the blocks, and query the directory again only for blocks that have moved.
    pub async fn locate_load(
        &self,
        keys: &[hearth_proto::BlockKey],
        timeout: Option<Duration>,
    ) -> BlockLocations {
        BlockLocations::find(&self.parts.locator, keys, self.parts.config.deadline_after(timeout)).await
    }

    /// Makes the node on this host copy the remote blocks of `lookup` to its memory, and adds these copies to `lookup`.
    ///
    /// Call this before reading blocks of `block_bytes` each that other ranks on this host read too. Each block then crosses
    /// the host's link once. Blocks remain where they are if each GPU has a NIC, or if that node is full, or is stalled or
    /// silent for `stall_timeout`. `options` are the get's options.
    pub async fn fetch_to_local_node(
        &self,
        lookup: &mut LookupResult,
        block_bytes: usize,
        stall_timeout: Duration,
        options: GetOptions,
    ) {
        self.parts.fetcher.fetch(lookup, block_bytes, stall_timeout, options).await;
    }

    /// Reads blocks from a chain that was looked up.
    ///
    /// `blocks` has each block's chain position and buffer. `done` is called once per block as it completes, in any order,
    /// within the options' timeout.
    ///
    /// # Errors
    /// [`RequestError::OutsideChain`]: fix the request. A store failure is a miss.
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
        self.parts.reader.get(lookup, blocks, options, done).await
    }

    /// Looks up a chain and reads its stored prefix, in chain order.
    ///
    /// The list ends before the first block that is not stored. Blocks have at most `block_bytes` bytes. The lookup and the
    /// get together take at most the options' timeout. An engine that has its own buffers calls [`Client::lookup`] and
    /// [`Client::get`] instead.
    pub async fn get_chain(&self, chain: &Chain, block_bytes: usize, options: GetOptions) -> Vec<GetResult> {
        self.parts.reader.get_chain(chain, block_bytes, options).await
    }

    // Storing blocks.

    /// Stores blocks from a chain. The results are in `blocks` order.
    ///
    /// A block that a node already stores keeps its bytes and its node, and the result has `existed`. The put applies
    /// [`AckLevel::Durable`](hearth_proto::AckLevel::Durable) and a retention other than the default to that stored
    /// version. A put of a stored key with another length fails.
    ///
    /// A put takes one round trip if [`Self::lookup`] on this client has missed all its blocks in the last 30 seconds, and
    /// they fit on the local node. Any other put looks its blocks up first, and does not send the stored ones.
    ///
    /// # Errors
    /// [`RequestError`] for an empty or oversized block or a position outside the chain; nothing was sent then. A store
    /// failure is a [`PutResult::NotStored`].
    pub async fn put(
        &self,
        chain: &Chain,
        blocks: &[PutBlock],
        options: PutOptions,
    ) -> Result<Vec<PutResult>, RequestError> {
        self.parts.writer.put(chain, blocks, options).await
    }

    /// Stores blocks from a chain and calls `done` once per block, with its position in `blocks`: as soon as a block is
    /// stored, and at the end for the others.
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
        self.parts.writer.put_each(chain, blocks, options, done).await
    }

    /// Marks a chain's blocks from `first_block` on as no longer needed, within `timeout` (default: the configured timeout).
    /// Nodes evict them before all others with the same priority.
    ///
    /// Use it when a session has ended, or for blocks that no later prompt contains, such as reasoning tokens. Blocks before
    /// `first_block`, which other sessions share, keep their eviction rank. Any later use of a block cancels its demotion.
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
        self.parts.changer.demote(&unneeded, timeout).await
    }

    /// Brings a chain's blocks to a tier on a node before they are requested, within `timeout` (default: the configured
    /// timeout). Nodes do this at the lowest priority. The results are in chain order.
    ///
    /// Use it while a tool runs, so that the next prompt finds its blocks in memory.
    ///
    /// # Errors
    /// [`RequestError::PrefetchTier`] and [`RequestError::UnknownNode`].
    ///
    /// *Cancel safety*: dropping the future cancels the prefetch on the nodes. Blocks that were moved stay where they are.
    pub async fn prefetch(
        &self,
        chain: &Chain,
        target: PrefetchTarget,
        timeout: Option<Duration>,
    ) -> Result<Vec<PrefetchResult>, RequestError> {
        self.parts.prefetcher.prefetch(chain, target, timeout).await
    }

    /// Removes a chain's blocks from all nodes, for all users of the namespace, within `timeout` (default: the client's
    /// deadline). The results are in chain order.
    ///
    /// A node that is down or silent does not delay the others. Its replica returns when the node does; so
    /// may a replica that was being copied between nodes.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop removals that were sent.
    pub async fn remove(&self, chain: &Chain, timeout: Option<Duration>) -> Vec<ChangeResult> {
        self.parts.changer.remove(chain, timeout).await
    }

    // Retention.

    /// Pins a chain's blocks: no node evicts them for `ttl`, within the namespace's pin quota. Pinning again with the same id
    /// renews the pin and replaces its blocks.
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
    ) -> Result<PinGrant, CallError> {
        self.parts.pins.pin(pin_id, chain, ttl, timeout).await
    }

    /// Renews a pin without changing its blocks.
    ///
    /// # Errors
    /// [`CallError`]; `Refused` with `UnknownPin` if the pin no longer exists: pin the blocks again.
    pub async fn renew_pin(
        &self,
        pin_id: [u8; 16],
        ttl: Duration,
        timeout: Option<Duration>,
    ) -> Result<PinGrant, CallError> {
        self.parts.pins.renew_pin(pin_id, ttl, timeout).await
    }

    /// Removes a pin. Returns false if it does not exist or has expired.
    ///
    /// # Errors
    /// [`CallError`]; the call is idempotent.
    pub async fn unpin(&self, pin_id: [u8; 16], timeout: Option<Duration>) -> Result<bool, CallError> {
        self.parts.pins.unpin(pin_id, timeout).await
    }

    /// Changes the retention of a chain's blocks on all nodes that store them. A node that is down may miss the change.
    ///
    /// For a block that is not stored, the local node keeps the retention for up to an hour, and applies it when the block
    /// appears on any node.
    ///
    /// # Errors
    /// [`RequestError::RetentionTooLong`] beyond 366 days. [`CallError::Refused`] with the reason `Limit` if the local node
    /// cannot keep more retentions: retry when the blocks are stored. [`CallError::Unavailable`] or [`CallError::Unknown`] if
    /// some block has reached no node. The call is idempotent.
    pub async fn set_retention(
        &self,
        chain: &Chain,
        retention: Retention,
        timeout: Option<Duration>,
    ) -> Result<(), CallError> {
        self.parts.retention.set_retention(chain, retention, timeout).await
    }

    // Calls for operators, routers and the adapters of engines.

    /// Returns the operator's calls: nodes, namespaces, purges, the policy and upgrades.
    pub fn admin(&self) -> &Admin {
        &self.parts.admin
    }

    /// Returns this client's self-tests and measurements.
    pub fn diagnostics(&self) -> &Diagnostics {
        &self.parts.diagnostics
    }

    /// Returns the claim API, with which workers agree on which one computes a missing block.
    pub fn claims(&self) -> &Claims {
        &self.parts.claims
    }

    /// Returns the calls that register engines and list their models.
    pub fn engines(&self) -> &EngineRegistry {
        &self.parts.engines
    }

    /// Returns the client for the cluster's KV-aware request router.
    pub fn routing(&self) -> Routing {
        self.parts.routing.clone()
    }

    /// Returns the probe with which a circuit breaker checks the store.
    pub(crate) fn store_probe(&self) -> &StoreProbe {
        &self.parts.store_probe
    }
}

impl ClientParts {
    /// Creates the parts from the lowest layer upwards. Each part receives only the parts that it uses.
    fn new(config: ClientConfig, seeds: Vec<Arc<ControlPeer>>) -> Self {
        let config = Arc::new(config);
        let topology = Arc::new(Topology::new(seeds, &config));
        let transfer_log = Arc::new(TransferLog::default());
        let cluster_choice = Arc::new(ClusterChoice::new(&topology, &config));
        let peers = Arc::new(PeerCaller::new(&config, &topology, &cluster_choice));
        let discovery = Arc::new(Discovery::new(&config, &topology, &cluster_choice, &peers));
        let cluster = Arc::new(ClusterCaller::new(&config, &peers, &discovery));
        let locator = Arc::new(BlockLocator::new(&topology, &peers, &discovery));
        let changer = Arc::new(BlockChanger::new(&config, &topology, &locator));
        Self {
            reader: BlockReader::new(&config, &topology, &locator, &transfer_log),
            writer: BlockWriter::new(&config, &topology, &discovery, &locator),
            prefetcher: Prefetcher::new(&config, &topology, &peers, &locator),
            fetcher: LocalNodeFetcher::new(&config, &topology, &peers),
            retention: RetentionSetter::new(&config, &topology, &discovery, &locator, &changer),
            pins: Pins::new(&cluster),
            admin: Admin::new(&config, &topology, &discovery, &cluster),
            diagnostics: Diagnostics::new(&config, &topology, &discovery, &locator),
            claims: Claims::new(&config, &cluster),
            engines: EngineRegistry::new(&topology, &cluster),
            routing: Routing::new(&config, &cluster, &transfer_log),
            store_probe: StoreProbe::new(&config, &topology, &discovery),
            config,
            locator,
            changer,
        }
    }
}

/// Returns the gRPC services at an address; `None` unless it has the form `HOST:PORT`.
fn parse_seed(address: &str, tls: Option<&Tls>) -> Option<ControlPeer> {
    ControlPeer::new(&hearth_text::address::parse_host_port(address).ok()?, tls)
}
