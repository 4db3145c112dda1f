//! Lookup of the nodes that store a chain's blocks.
//!
//! Nodes are tried in order until one responds.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{Either, select};
use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::v1::directory_client::DirectoryClient;
use hearth_proto::{BlockKey, GroupId, Incarnation, LogIndex, NodeId, Tier, TraceParent, v1};
use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::chain::Chain;
use crate::error::{LookupError, RequestError};
use crate::health::FailureCause;
use crate::nodes::{ControlPeer, RecentMisses, Topology};
use crate::rpc::{CallFailure, Discovery, PeerCaller, RetryPolicy, record_read_failure};
use crate::trace::{self, current_trace, with_trace};

/// Longest wait for a detached local node after the cluster has responded. That node may have stopped responding too.
const DETACHED_NODE_WAIT: Duration = Duration::from_millis(50);

/// One stored replica of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replica {
    /// The node that stores it.
    pub node: NodeId,
    /// The registration of that node under which it reported the block.
    pub incarnation: Incarnation,
    /// The tier that the block is on.
    pub tier: Tier,
}

/// The required freshness of a lookup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Freshness {
    /// Any age: the node responds from its local directory replica. [`LookupSource::staleness`] is the age limit.
    #[default]
    Any,
    /// Reflects each listed group's log up to at least the given index, such as [`LookupSource::applied`] from an earlier
    /// response.
    AtLeast(Vec<(GroupId, LogIndex)>),
    /// Reflects every write that was acknowledged before the lookup started.
    Linearizable,
}

impl Freshness {
    /// Returns the lookup request's `freshness` field, which is absent if the response may have any age.
    fn to_wire(&self) -> Option<v1::Freshness> {
        let kind = match self {
            Self::Any => return None,
            Self::AtLeast(indexes) => {
                let indexes =
                    indexes.iter().map(|(group, index)| v1::GroupIndex { group_id: group.0, index: index.0 });
                v1::freshness::Kind::AtLeast(v1::AtLeast { indexes: indexes.collect() })
            }
            Self::Linearizable => v1::freshness::Kind::Linearizable(v1::Linearizable {}),
        };
        Some(v1::Freshness { kind: Some(kind) })
    }
}

/// Consecutive keys in a call to [`Client::lookup_runs`](crate::Client::lookup_runs).
#[derive(Debug, Clone)]
pub struct LookupRun {
    /// The keys, in the order of their chain.
    pub keys: Vec<BlockKey>,
    /// If above 1, each key stands for this many consecutive [parts](BlockKey::part) of its segment. Its replicas are those
    /// of a missing part, or else of a part on the slowest tier, so they cannot be used for a get.
    pub parts: u16,
    /// Whether the lookup counts as a use of the stored blocks, which delays their eviction.
    pub is_use: bool,
    /// Whether the lookup is part of a get or a put. Hit rates count only the other uses, with which an engine first asks
    /// for the blocks.
    pub is_transfer: bool,
}

impl LookupRun {
    /// Returns the run for the blocks in a get or a put.
    pub fn of_transfer(keys: &[BlockKey]) -> Self {
        Self { keys: keys.to_vec(), parts: 1, is_use: true, is_transfer: true }
    }

    fn to_wire(&self) -> v1::LookupRun {
        v1::LookupRun {
            key_count: self.keys.len() as u32,
            parts: self.parts.into(),
            is_use: self.is_use,
            is_transfer: self.is_transfer,
        }
    }
}

/// The replicas of a chain's blocks, as one node knows them.
#[derive(Debug, Clone)]
pub struct LookupResult {
    pub(super) chain: Chain,
    pub(super) replicas: Vec<Vec<Replica>>,
    /// For a put lookup: the parts that the responding node has no space for.
    pub(super) overflow: Vec<v1::PutOverflow>,
    /// For a lookup that counts as a use: the new payload bytes that the responding node accepts without redirecting some to
    /// other nodes.
    put_space_bytes: u64,
    source: Result<LookupSource, LookupError>,
    /// Whether the directory responded, so that a block without a replica is not stored.
    is_complete: bool,
    /// Whether blocks on the local node may have more replicas that are not listed.
    pub(super) prefers_local_node: bool,
    trace: Option<TraceParent>,
}

/// The responding node, and how fresh its response is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookupSource {
    /// The node that responded.
    pub node: NodeId,
    /// The applied log index of each directory group that the response is based on.
    pub applied: Vec<(GroupId, LogIndex)>,
    /// Maximum response age, as far as the node knows; `None` if the node has not been in contact with a leader since it
    /// started.
    pub staleness: Option<Duration>,
}

impl LookupResult {
    /// The chain that was looked up.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Each block's replicas, in chain order. An empty list is a miss.
    pub fn replicas(&self) -> &[Vec<Replica>] {
        &self.replicas
    }

    /// Number of leading blocks in the chain that have a replica.
    pub fn held_prefix(&self) -> usize {
        self.replicas.iter().take_while(|replicas| !replicas.is_empty()).count()
    }

    /// The response's source; `None` if no node responded in time, in which case every block is a miss.
    pub fn source(&self) -> Option<&LookupSource> {
        self.source.as_ref().ok()
    }

    /// Whether a block without a replica is known not to be stored. False if no node responded, or if the responding node
    /// could not reach the directory and listed only its own blocks.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Why no node responded; `None` if one did. If a node refuses this client, the error states the fix.
    pub fn error(&self) -> Option<&LookupError> {
        self.source.as_ref().err()
    }

    /// The trace shared by the lookup and its gets. Its id appears in the client and node logs.
    pub fn trace(&self) -> Option<TraceParent> {
        self.trace
    }

    /// Returns a result for `chain`, each of whose blocks is given by an earlier lookup and its position there.
    pub(super) fn from_blocks(chain: &Chain, blocks: &[(&Self, usize)]) -> Self {
        let (first, _) = blocks[0];
        Self {
            chain: chain.clone(),
            replicas: blocks.iter().map(|(lookup, position)| lookup.replicas[*position].clone()).collect(),
            overflow: Vec::new(),
            put_space_bytes: 0,
            source: first.source.clone(),
            is_complete: blocks.iter().all(|(lookup, _)| lookup.is_complete),
            prefers_local_node: first.prefers_local_node,
            trace: first.trace,
        }
    }

    /// Replaces the replicas on `node` by those that this node has listed itself, in its lookup `own`.
    fn with_replicas_of(mut self, node: NodeId, own: &Self) -> Self {
        for (replicas, own_replicas) in self.replicas.iter_mut().zip(&own.replicas) {
            replicas.retain(|replica| replica.node != node);
            replicas.extend(own_replicas.iter().filter(|replica| replica.node == node));
        }
        self
    }

    /// Returns an all-miss result, for a lookup to which no node responded.
    fn from_error(chain: &Chain, error: LookupError, trace: Option<TraceParent>) -> Self {
        let replicas = vec![Vec::new(); chain.len()];
        Self {
            chain: chain.clone(),
            replicas,
            overflow: Vec::new(),
            put_space_bytes: 0,
            source: Err(error),
            is_complete: false,
            prefers_local_node: false,
            trace,
        }
    }
}

/// Looks chains up, and remembers their misses for the puts that follow.
pub(crate) struct BlockLocator {
    topology: Arc<Topology>,
    peers: Arc<PeerCaller>,
    discovery: Arc<Discovery>,
    recent_misses: Mutex<RecentMisses>,
}

impl BlockLocator {
    pub(crate) fn new(topology: &Arc<Topology>, peers: &Arc<PeerCaller>, discovery: &Arc<Discovery>) -> Self {
        Self {
            topology: Arc::clone(topology),
            peers: Arc::clone(peers),
            discovery: Arc::clone(discovery),
            recent_misses: Mutex::default(),
        }
    }

    /// Looks up a chain that an engine needs, which counts as a use and delays its blocks' eviction. Remembers the misses, so
    /// that their put needs no second lookup. If no node responds, every block is a miss.
    pub(crate) async fn lookup(&self, chain: &Chain, deadline: Instant) -> LookupResult {
        let run = LookupRun { keys: chain.keys().to_vec(), parts: 1, is_use: true, is_transfer: false };
        self.send_runs(chain, &[run], None, deadline).await
    }

    /// Looks up the keys of all `runs` in one call, in which the local node resolves its blocks without the directory.
    pub(crate) async fn lookup_runs(
        &self,
        runs: &[LookupRun],
        deadline: Instant,
    ) -> Result<LookupResult, RequestError> {
        let keys = runs.iter().flat_map(|run| &run.keys).copied().collect();
        let block_count = runs.iter().map(|run| run.keys.len() * usize::from(run.parts.max(1))).sum();
        let chain = Chain::of_lookup(keys, block_count)?;
        Ok(self.send_runs(&chain, runs, self.topology.local_node(), deadline).await)
    }

    /// Looks up `chain`, which has the keys of `runs`. If no node responds, every block is a miss.
    async fn send_runs(
        &self,
        chain: &Chain,
        runs: &[LookupRun],
        preferred_node: Option<NodeId>,
        deadline: Instant,
    ) -> LookupResult {
        let request = v1::LookupBlocksRequest {
            runs: runs.iter().map(LookupRun::to_wire).collect(),
            preferred_node_id: preferred_node.map_or(0, |node| node.0),
            ..self.lookup_request(chain)
        };
        let mut lookup = self.lookup_or_miss(chain, request, deadline).await;
        lookup.prefers_local_node = preferred_node.is_some();
        // A segment miss does not show which of its parts a put may skip.
        if runs.iter().all(|run| run.is_use && run.parts <= 1) {
            self.remember_misses(&lookup);
        }
        lookup
    }

    /// Looks up a chain without counting a use of its blocks. If no node responds, every block is a miss.
    pub(crate) async fn locate(&self, chain: &Chain, deadline: Instant) -> LookupResult {
        self.lookup_or_miss(chain, self.lookup_request(chain), deadline).await
    }

    /// Looks up a chain with the given freshness, without counting a use of its blocks. Fails if no node returns a fresh
    /// enough response by `deadline`.
    pub(crate) async fn lookup_fresh(
        &self,
        chain: &Chain,
        freshness: &Freshness,
        deadline: Instant,
    ) -> Result<LookupResult, LookupError> {
        let request =
            v1::LookupBlocksRequest { freshness: freshness.to_wire(), ..self.lookup_request(chain) };
        self.send_lookup(chain, request, deadline).await
    }

    /// Returns the request for a lookup that accepts a response of any age, and does not count as a use.
    fn lookup_request(&self, chain: &Chain) -> v1::LookupBlocksRequest {
        // Each lookup also reports the nodes that this client finds slow, so that operators can see them.
        let slow_node_ids = self.topology.slow_nodes(Instant::now());
        v1::LookupBlocksRequest { keys: chain.wire_keys(), slow_node_ids, ..Default::default() }
    }

    /// Sends the lookup for `chain`. Without a response, every block is a miss.
    async fn lookup_or_miss(
        &self,
        chain: &Chain,
        request: v1::LookupBlocksRequest,
        deadline: Instant,
    ) -> LookupResult {
        let trace = trace::current_or_new();
        match with_trace(trace, self.send_lookup(chain, request, deadline)).await {
            Ok(lookup) => lookup,
            Err(error) => LookupResult::from_error(chain, error, trace),
        }
    }

    /// Sends the lookup for `chain`, and starts a background refresh if the node list is stale. If the node on this host is
    /// detached, a lookup that accepts any age goes to that node too, because no other node lists its blocks.
    async fn send_lookup(
        &self,
        chain: &Chain,
        request: v1::LookupBlocksRequest,
        deadline: Instant,
    ) -> Result<LookupResult, LookupError> {
        self.discovery.refresh_nodes_if_old();
        match self.topology.detached_local_node() {
            // Boxed, so that the rare case does not enlarge the future of every lookup.
            Some((node, peer)) if request.freshness.is_none() => {
                Box::pin(self.ask_with_detached_node(chain, request, node, &peer, deadline)).await
            }
            _ => self.ask_any_node(chain, request, deadline).await,
        }
    }

    /// Sends a lookup to the cluster and to the detached `local_node` concurrently, and merges their responses.
    async fn ask_with_detached_node(
        &self,
        chain: &Chain,
        request: v1::LookupBlocksRequest,
        local_node: NodeId,
        local_peer: &ControlPeer,
        deadline: Instant,
    ) -> Result<LookupResult, LookupError> {
        let local_request = v1::LookupBlocksRequest { is_local_only: true, ..request.clone() };
        let local_call =
            self.peers.call_peer(local_peer, local_request, deadline, &request_lookup, |peer, result| {
                // The nodes in the response are ignored, because a detached node's list is stale.
                let answer = result.map_err(|failure| record_read_failure(peer, failure)).ok()?;
                let is_valid = answer.node_id == local_node.0 && answer.blocks.len() == chain.len();
                is_valid.then(|| parse_lookup(chain, answer))
            });

        let (result, local) =
            match select(pin!(self.ask_any_node(chain, request, deadline)), pin!(local_call)).await {
                Either::Left((result, local_call)) => {
                    (result, tokio::time::timeout(DETACHED_NODE_WAIT, local_call).await.unwrap_or(None))
                }
                Either::Right((local, cluster_call)) => (cluster_call.await, local),
            };
        match (result, local) {
            (Ok(lookup), Some(local)) => Ok(lookup.with_replicas_of(local_node, &local)),
            (Err(_), Some(local)) => Ok(local),
            (result, None) => result,
        }
    }

    /// Sends the lookup for `chain` to each node in order, and returns the first valid response.
    async fn ask_any_node(
        &self,
        chain: &Chain,
        request: v1::LookupBlocksRequest,
        deadline: Instant,
    ) -> Result<LookupResult, LookupError> {
        let mut answered_error = None;
        let attempts =
            self.peers.try_peers(request, deadline, RetryPolicy::FewNodes, request_lookup, |peer, result| {
                match result {
                    Ok(answer) => self.accept_lookup(chain, peer, answer),
                    Err(failure) => {
                        ControlFlow::Continue(record_lookup_failure(peer, failure, &mut answered_error))
                    }
                }
            });
        match with_trace(trace::current_or_new(), attempts).await {
            Ok(lookup) => Ok(lookup),
            // A working node's error is more useful than other nodes' failures.
            Err(failures) => Err(answered_error.unwrap_or(LookupError::Unanswered(failures))),
        }
    }

    /// Records that a put of `put_bytes` to `node` is starting. Returns true if the put needs no lookup, because all its
    /// blocks were just missed and fit on that node.
    pub(super) fn begin_put(&self, keys: &[BlockKey], put_bytes: u64, node: NodeId) -> bool {
        self.recent_misses.lock().begin_put(keys, put_bytes, node, Instant::now())
    }

    /// Looks up the blocks in a put of `put_bytes`, to learn which are stored already and which other nodes should take those
    /// that do not fit on the responding node. Records the space that remains there. Returns `None` if no node responded.
    pub(super) async fn lookup_for_put(
        &self,
        keys: Vec<BlockKey>,
        put_bytes: u64,
        deadline: Instant,
    ) -> Option<LookupResult> {
        let chain = Chain::from_keys(keys).ok()?;
        let request = v1::LookupBlocksRequest {
            keys: chain.wire_keys(),
            put_bytes,
            runs: vec![LookupRun::of_transfer(chain.keys()).to_wire()],
            ..Default::default()
        };
        let attempts =
            self.peers.try_peers(request, deadline, RetryPolicy::FewNodes, request_lookup, |peer, result| {
                match result {
                    Ok(answer) => self.accept_lookup(&chain, peer, answer),
                    Err(failure) => ControlFlow::Continue(record_read_failure(peer, failure)),
                }
            });
        let lookup = attempts.await.ok()?;

        // The next put can use only the space that this one leaves.
        let answering_node = lookup.source()?.node;
        let space_bytes = lookup.put_space_bytes.saturating_sub(put_bytes);
        self.recent_misses.lock().set_space(answering_node, space_bytes);
        Some(lookup)
    }

    /// Remembers the misses from a lookup response, so that a put of these blocks can skip its lookup.
    fn remember_misses(&self, lookup: &LookupResult) {
        let Some(source) = lookup.source() else { return };
        let now = Instant::now();
        let mut misses = self.recent_misses.lock();
        misses.set_space(source.node, lookup.put_space_bytes);
        for (key, replicas) in lookup.chain.keys().iter().zip(&lookup.replicas) {
            if replicas.is_empty() {
                misses.insert(*key, now);
            } else {
                misses.remove(key);
            }
        }
    }

    /// Validates one node's response, and updates the known nodes and that node's health. Returns `Break` with the parsed
    /// result, or `Continue` with the cause if the next node must be tried, because the response comes from another cluster
    /// or has the wrong block count.
    fn accept_lookup(
        &self,
        chain: &Chain,
        control_peer: &ControlPeer,
        answer: v1::LookupBlocksResponse,
    ) -> ControlFlow<LookupResult, FailureCause> {
        if let Err(cause) = self.topology.check_cluster(&answer.cluster_id, &answer.cluster_name) {
            control_peer.health.record_failure(cause.clone());
            return ControlFlow::Continue(cause);
        }
        control_peer.health.record_success();
        self.topology.update_nodes(&answer.nodes);
        self.topology.set_answering_node(control_peer, NodeId(answer.node_id));

        if answer.blocks.len() != chain.len() {
            let problem =
                format!("its response has {} blocks instead of {}", answer.blocks.len(), chain.len());
            tracing::warn!("ignored a lookup of {}: {problem}", control_peer.health.describe());
            return ControlFlow::Continue(FailureCause::Failed(problem));
        }
        ControlFlow::Break(parse_lookup(chain, answer))
    }

    /// Looks up some positions in a chain. The result has their replicas in `positions` order.
    pub(super) async fn lookup_positions(
        &self,
        chain: &Chain,
        positions: &[usize],
        deadline: Instant,
    ) -> LookupResult {
        let keys: Vec<BlockKey> = positions.iter().map(|&position| chain.keys()[position]).collect();
        let partial_chain = Chain::from_keys(keys).expect("the positions are some of a chain");
        // This lookup does not count as a use, because the first lookup of the get has counted for the whole chain.
        self.locate(&partial_chain, deadline).await
    }
}

/// Records a failed lookup in its node's health, and returns the cause.
///
/// If the node works but refuses this client or cannot provide the required freshness, that error is stored in
/// `answered_error`. The lookup returns it if no other node succeeds.
fn record_lookup_failure(
    control_peer: &ControlPeer,
    failure: CallFailure<'_>,
    answered_error: &mut Option<LookupError>,
) -> FailureCause {
    let address = control_peer.address.clone();
    // The node works, but could not reach the required freshness in time.
    if let CallFailure::Status(status) = failure
        && status.code() == Code::Aborted
    {
        control_peer.health.record_success();
        *answered_error = Some(LookupError::NotFresh { address, problem: status.message().to_owned() });
        return failure.cause();
    }

    let cause = record_read_failure(control_peer, failure);
    if let FailureCause::Refused(detail) = &cause {
        let trace_id = trace::id_field(current_trace());
        tracing::warn!(trace_id, "{} refused a lookup: {detail}", control_peer.health.describe());
        *answered_error = Some(LookupError::Refused { address, detail: detail.clone() });
    }
    cause
}

/// Sends a lookup to one node.
async fn request_lookup(
    channel: Channel,
    mut request: Request<v1::LookupBlocksRequest>,
) -> Result<Response<v1::LookupBlocksResponse>, Status> {
    let mut service = DirectoryClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
    // A node needs the deadline only to wait for a freshness. Otherwise the header is removed, because it lets tonic
    // terminate a call with an error that would count as a node failure.
    if request.get_ref().freshness.is_none() {
        request.metadata_mut().remove("grpc-timeout");
    }
    service.lookup_blocks(request).await
}

/// Converts a node's response into the lookup result for `chain`. The caller has checked the block count.
fn parse_lookup(chain: &Chain, answer: v1::LookupBlocksResponse) -> LookupResult {
    let applied =
        answer.applied.iter().map(|group| (GroupId(group.group_id), LogIndex(group.index))).collect();
    let staleness = match answer.staleness_ms {
        // The node has not been in contact with a leader since its start.
        u64::MAX => None,
        staleness_ms => Some(Duration::from_millis(staleness_ms)),
    };
    let source = LookupSource { node: NodeId(answer.node_id), applied, staleness };

    let replicas = answer
        .blocks
        .into_iter()
        .map(|block| block.replicas.into_iter().filter_map(parse_replica).collect())
        .collect();
    LookupResult {
        chain: chain.clone(),
        replicas,
        overflow: answer.overflow,
        put_space_bytes: answer.put_space_bytes,
        source: Ok(source),
        is_complete: !answer.is_incomplete,
        prefers_local_node: false,
        trace: current_trace(),
    }
}

/// Returns `None` for a replica on a tier that this version does not know.
fn parse_replica(replica: v1::Replica) -> Option<Replica> {
    let wire_tier = u8::try_from(replica.tier).ok()?;
    let tier = Tier::from_wire(wire_tier)?;
    Some(Replica { node: NodeId(replica.node_id), incarnation: Incarnation(replica.incarnation), tier })
}
