//! A node without a cluster: it responds to other nodes' introductions, and looks for a cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::{PROPOSE_ATTEMPT_MS, SEED_CALL_VALID, SEED_TIMEOUT};
use hearth_proto::v1::discovery_server::{Discovery, DiscoveryServer};
use hearth_proto::{Classified, ClusterName, ErrorKind};
use hearth_proto::{planted_bug, v1};
use hearth_tls::Tls;
use parking_lot::Mutex;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::formation::{ALL_SEEDS_TIME, Decision, FreshNode, LISTEN_TIME, SeedView, WaitReason};
use super::join::{JoinGrant, JoinRequest, REFUSED_PAUSE, request_join};
use super::seeds::{SeedFailure, SeedReply, introduce_to};
use super::wanted_cluster::{Relation, SeedMember, WantedCluster, describe_two_clusters};
use crate::error::JoinError;

/// Shortest pause between two attempts to find a cluster. Each attempt opens a connection to every seed.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// How long a node forms no cluster after another one has asked for that. Within this time the other node has to start
/// as the member of its new cluster.
const HOLD_DURATION: Duration = Duration::from_secs(30);

const _: () = assert!(
    2 * SEED_TIMEOUT.as_millis() < HOLD_DURATION.as_millis(),
    "a hold must outlast the round that requests it, which resolves the seeds and then asks them"
);

/// A node without a cluster. Clones share their state.
#[derive(Clone, Debug)]
pub struct JoiningNode(Arc<NewcomerState>);

#[derive(Debug)]
struct NewcomerState {
    request: JoinRequest,
    seeds: Vec<String>,
    wanted: WantedCluster,
    expected_nodes: u32,
    tls: Option<Tls>,
    started_at: Instant,
    formation: Mutex<FormationState>,
}

/// What a node without a cluster has learned from calls, and what it responds with.
#[derive(Debug, Default)]
struct FormationState {
    hold: Option<Hold>,
    /// The uuid of the last node to whose cluster this node has consented, by granting it a hold. If that node calls as
    /// a member, it has formed the cluster that this node should join.
    last_holder_uuid: Option<Vec<u8>>,
    /// Whether any node has called this one as its seed.
    is_seed: bool,
    /// Whether the last decision about a formation has found enough nodes and seeds.
    is_candidate: bool,
    /// Whether the last round has found a member of a cluster.
    has_found_cluster: bool,
    /// The last member of the wanted cluster that has called this node as its seed.
    last_call: Option<MemberCall>,
}

/// The call of a member that has this node as a seed.
#[derive(Debug)]
struct MemberCall {
    member: SeedMember,
    received_at: Instant,
}

/// The promise to consent to the cluster of one node only.
#[derive(Debug)]
struct Hold {
    holder_uuid: Vec<u8>,
    /// The holder's round that has requested the hold.
    round: u64,
    until: Instant,
}

impl FormationState {
    /// The member of the wanted cluster that has recently called this node as its seed.
    fn calling_member(&self) -> Option<SeedMember> {
        let call = self.last_call.as_ref()?;
        if call.received_at.elapsed() >= SEED_CALL_VALID {
            return None;
        }
        Some(call.member.clone())
    }

    /// Records a node that has called this one as its seed. If the caller is a member of the wanted cluster, this node
    /// forms no second cluster (INV-MEMBER).
    fn record_seed_call(&mut self, caller: &v1::Introduction, wanted: &WantedCluster) {
        self.is_seed = true;
        planted_bug!(CallingMembersIgnored => return);

        let Some(member) = SeedMember::from_introduction(caller.control_address.clone(), caller) else {
            return;
        };
        // The caller may have formed its cluster with the consent of this node.
        let has_consented = self.last_holder_uuid.as_deref() == Some(&caller.node_uuid[..]);
        if wanted.accepts_caller(&member, has_consented) {
            self.last_call = Some(MemberCall { member, received_at: Instant::now() });
        }
    }

    /// Updates this node's hold after a request from the node with `uuid`, and returns whether that node has requested the
    /// hold and received it. `round` numbers that node's requests.
    ///
    /// A hold is the promise to consent to no other node's cluster, so only one node has it at a time. Each later round
    /// of that node releases the hold, unless the round requests it again.
    fn update_hold(&mut self, uuid: &[u8], round: u64, is_requested: bool) -> bool {
        let now = Instant::now();
        if let Some(hold) = &self.hold {
            let has_expired = hold.until <= now;
            // A delayed call of an earlier round must not release the hold.
            let is_released = hold.holder_uuid == uuid && hold.round < round;
            if has_expired || is_released {
                self.hold = None;
            }
        }

        if !is_requested {
            return false;
        }
        // A node that knows of a cluster consents to no second one (INV-MEMBER).
        if self.has_found_cluster || self.calling_member().is_some() {
            return false;
        }
        match &self.hold {
            Some(hold) if hold.holder_uuid != uuid => return false,
            Some(_) => {}
            None => self.hold = Some(Hold { holder_uuid: uuid.to_vec(), round, until: now + HOLD_DURATION }),
        }
        self.last_holder_uuid = Some(uuid.to_vec());
        true
    }
}

/// The outcome of cluster discovery.
#[derive(Debug)]
pub enum DiscoveryResult {
    /// A cluster has admitted the node.
    Admitted(JoinGrant),
    /// There is no cluster, and the others wait for this node to form one.
    NoCluster,
}

impl JoiningNode {
    /// Creates the node. `seeds` are addresses of the form `host:port`, possibly including the node's own address. With
    /// `expected_nodes` it may form a cluster once that many nodes have found each other; without it, the node only joins
    /// one. With a `cluster_name` it joins no cluster with another name.
    pub fn new(
        request: JoinRequest,
        seeds: Vec<String>,
        cluster_name: Option<ClusterName>,
        expected_nodes: Option<u32>,
        tls: Option<Tls>,
    ) -> Self {
        let expected_nodes = expected_nodes.unwrap_or(0);
        let wanted = WantedCluster {
            id: request.expected_cluster,
            name: cluster_name,
            seeds_name: ClusterName::from_seeds(&seeds),
        };
        Self(Arc::new(NewcomerState {
            request,
            seeds,
            wanted,
            expected_nodes,
            tls,
            started_at: Instant::now(),
            formation: Mutex::default(),
        }))
    }

    /// Returns the gRPC service through which other nodes find this one. It must be served while [`Self::find_cluster`]
    /// runs.
    pub fn services(&self) -> Routes {
        Routes::new(DiscoveryServer::new(self.clone()))
    }

    /// Asks the seeds until a cluster has admitted this node, or until it may form one. `report` receives what the node
    /// waits for, each time that changes.
    ///
    /// # Errors
    /// [`JoinError`] if every seed refuses this node for a reason that only a configuration change can fix.
    ///
    /// # Cancel safety
    /// The cluster may have admitted the node although the future was dropped. A later call gets the same identity.
    pub async fn find_cluster(
        &self,
        mut report: impl FnMut(&WaitReason),
    ) -> Result<DiscoveryResult, JoinError> {
        // The pauses differ between nodes, so that two candidates do not keep taking a part of the holds.
        let jitter = Duration::from_millis(self.0.request.node_uuid[0].into());
        let pause = ROUND_PAUSE + jitter;
        let mut reported_reason = None;
        let mut round = 0;
        loop {
            // If no round names another reason, this node has not got all holds, because another candidate has some of
            // them.
            let mut reason = WaitReason::AnotherForms { name: "another node".into() };
            // The node first searches without asking for holds. If it may form the cluster, a second round requests the
            // holds, and if it does not get all of them, a third round releases them for the other candidate.
            for purpose in [RoundPurpose::Search, RoundPurpose::RequestHolds, RoundPurpose::ReleaseHolds] {
                round += 1;
                match self.ask_seeds(round, purpose).await? {
                    Round::Found(result) => return Ok(result),
                    Round::LacksHolds => {}
                    Round::Wait(cause) => {
                        reason = cause;
                        break;
                    }
                }
            }

            if reported_reason.as_ref() != Some(&reason) {
                report(&reason);
                reported_reason = Some(reason);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Asks all seeds once. Tries to join if there is a cluster for this node, and otherwise decides whether to form one.
    /// `round` must grow with each call, because the seeds use it to recognise delayed requests.
    async fn ask_seeds(&self, round: u64, purpose: RoundPurpose) -> Result<Round, JoinError> {
        let requests_hold = purpose == RoundPurpose::RequestHolds;
        let request = v1::IntroduceNodeRequest {
            caller: Some(self.introduction()),
            requests_hold,
            round,
            is_seed: true,
        };
        let answers = introduce_to(&self.0.seeds, &request, self.0.tls.as_ref()).await;
        let mut answers = self.sort_answers(answers);
        if let Some(result) = self.try_existing_cluster(&answers).await? {
            return Ok(result);
        }

        // If all seeds belong to clusters that this node must not join, only another configuration helps.
        if answers.on_refusal() == OnRefusal::Fail
            && let Some(stranger) = answers.strangers.pop()
        {
            return Err(stranger.error);
        }

        // For the formation, a seed in a cluster that this node must not join counts as a seed that does not respond.
        let mut failures = answers.failures;
        for stranger in answers.strangers {
            failures.push(SeedFailure { seed: stranger.address, detail: stranger.error.to_string() });
        }
        Ok(self.decide_formation(answers.fresh, failures, round, requests_hold))
    }

    /// Tries to join the cluster that this node is most likely meant for. Returns the admission or the reason to wait, or
    /// `None` if there is no such cluster. Also records whether the seeds lead to a cluster, because this node then
    /// consents to no new one.
    async fn try_existing_cluster(&self, answers: &SeedResponses) -> Result<Option<Round>, JoinError> {
        let SeedResponses { related, unknown, .. } = answers;
        let on_refusal = answers.on_refusal();
        let calling_member = {
            let mut state = self.0.formation.lock();
            state.has_found_cluster = !related.is_empty() || !unknown.is_empty();
            state.calling_member()
        };
        planted_bug!(StrangerJoined => if !unknown.is_empty() { return self.join(unknown, on_refusal).await.map(Some); });

        // First choice: a seed belongs to the wanted cluster.
        if let Some(reason) = describe_two_clusters(related) {
            return Ok(Some(Round::Wait(reason)));
        }
        if !related.is_empty() {
            return self.join(related, on_refusal).await.map(Some);
        }

        // Second choice: the wanted cluster has this node as a seed.
        if let Some(member) = calling_member {
            return self.join_caller(member).await.map(Some);
        }

        // Last choice: a seed belongs to a cluster that this node's settings neither select nor exclude.
        let Some(member) = unknown.first() else { return Ok(None) };
        if let Some(reason) = describe_two_clusters(unknown) {
            return Ok(Some(Round::Wait(reason)));
        }
        if let Some(reason) = self.reason_to_delay_join(member, answers) {
            return Ok(Some(Round::Wait(reason)));
        }
        self.join(unknown, on_refusal).await.map(Some)
    }

    /// Asks a member that has called this node as its seed to admit this node. If the member does not, the node keeps
    /// waiting instead of failing or forming a second cluster.
    async fn join_caller(&self, member: SeedMember) -> Result<Round, JoinError> {
        match self.join(std::slice::from_ref(&member), OnRefusal::Wait).await? {
            Round::Wait(reason) => {
                let detail = reason.to_string();
                Ok(Round::Wait(WaitReason::ClusterExists { member: member.address, detail }))
            }
            admitted => Ok(admitted),
        }
    }

    /// Returns why this node waits before it joins the cluster of `member`, whose seeds differ from this node's. Returns
    /// `None` if the node has waited enough.
    ///
    /// The member's address may have passed to that cluster while the right one still exists. The right cluster may be
    /// behind a silent seed, or may call this node if this node is among its own seeds.
    fn reason_to_delay_join(&self, member: &SeedMember, answers: &SeedResponses) -> Option<WaitReason> {
        let waited = self.0.started_at.elapsed();
        let is_own_seed = answers.fresh.iter().any(|node| node.uuid == self.0.request.node_uuid);
        let awaited = if let Some(failure) = answers.failures.first()
            && waited < ALL_SEEDS_TIME
        {
            format!("up to {ALL_SEEDS_TIME:?} for the seed {failure}")
        } else if is_own_seed && waited < LISTEN_TIME {
            "for calls of a cluster with its own seeds".to_owned()
        } else {
            return None;
        };
        let detail =
            format!("cluster {} has other seeds than this node, which first waits {awaited}", member.cluster);
        Some(WaitReason::NotAdmitted { detail })
    }

    /// Sorts a round's responses into cluster members (by their relation to the wanted cluster), nodes without a cluster, and
    /// failures. A node without a cluster that wants another cluster name counts as a failure.
    fn sort_answers(&self, answers: Vec<(String, SeedReply)>) -> SeedResponses {
        let mut sorted = SeedResponses::default();
        for (address, answer) in answers {
            let response = match answer {
                SeedReply::Node(response) => response,
                SeedReply::Failure(failure) => {
                    sorted.failures.push(failure);
                    continue;
                }
            };
            let Some(node) = response.node else { continue };

            let member = SeedMember::from_introduction(address.clone(), &node);
            planted_bug!(MembersIgnored => let member = None);
            if let Some(mut member) = member {
                member.is_suspended = response.is_suspended;
                match self.0.wanted.relation_to(&member) {
                    Relation::Related => sorted.related.push(member),
                    Relation::Unknown => sorted.unknown.push(member),
                    Relation::Stranger(error) => sorted.strangers.push(StrangerSeed { address, error }),
                }
            } else if let Some(detail) = self.0.wanted.conflict_with_fresh(&node) {
                sorted.failures.push(SeedFailure { seed: address, detail });
            } else {
                sorted.fresh.push(FreshNode {
                    uuid: node.node_uuid.to_vec(),
                    name: node.name,
                    expected_nodes: node.expected_nodes,
                    holds: response.holds,
                    is_candidate: node.is_candidate,
                });
            }
        }
        sorted
    }

    /// Decides whether this node forms a cluster, after a round that has found none to join. `fresh` are the nodes without a
    /// cluster that have responded. Also records whether this node is now a candidate to form the cluster, which its
    /// introductions show to the other nodes.
    fn decide_formation(
        &self,
        fresh: Vec<FreshNode>,
        failures: Vec<SeedFailure>,
        round: u64,
        requests_hold: bool,
    ) -> Round {
        let mut state = self.0.formation.lock();
        let uuid = self.0.request.node_uuid.to_vec();
        // This node needs its own hold too, because it may have consented to the cluster of another node.
        let holds = state.update_hold(&uuid, round, requests_hold);
        let own = FreshNode {
            uuid,
            name: self.0.request.name.clone(),
            expected_nodes: self.0.expected_nodes,
            holds,
            is_candidate: state.is_candidate,
        };

        let view =
            SeedView { own, fresh, failures, is_seed: state.is_seed, waited: self.0.started_at.elapsed() };
        let decision = view.decide();
        state.is_candidate = decision.is_candidate();
        match decision {
            Decision::Form => Round::Found(DiscoveryResult::NoCluster),
            Decision::RequestHolds => Round::LacksHolds,
            Decision::Wait(reason) => Round::Wait(reason),
        }
    }

    /// Asks one member after the other to admit this node, and returns the first admission or the reason to wait. If all
    /// members refuse permanently, `on_refusal` decides whether that is an error or a reason to wait. `members` must not
    /// be empty.
    async fn join(&self, members: &[SeedMember], on_refusal: OnRefusal) -> Result<Round, JoinError> {
        let mut refusal = None;
        let mut transient_error = None;
        for member in members {
            // The address may have passed to another cluster since the member responded.
            let request = JoinRequest { expected_cluster: Some(member.cluster.id), ..self.0.request.clone() };
            let deadline = Instant::now() + Duration::from_millis(PROPOSE_ATTEMPT_MS);
            match request_join(&member.address, request, self.0.tls.as_ref(), deadline).await {
                Ok(grant) => return Ok(Round::Found(DiscoveryResult::Admitted(grant))),
                // Every member would give the same response.
                Err(JoinError::NameTaken { detail }) => {
                    tokio::time::sleep(REFUSED_PAUSE).await;
                    return Ok(Round::Wait(WaitReason::NameTaken { detail }));
                }
                Err(error) if error.kind() == ErrorKind::FixRequest => refusal = Some(error),
                Err(error) => transient_error = Some(error),
            }
        }

        // A member that has not refused may admit this node later.
        if let Some(error) = transient_error {
            return Ok(Round::Wait(WaitReason::NotAdmitted { detail: error.to_string() }));
        }
        let refusal = refusal.expect("there is at least one member, and each one has refused");
        match on_refusal {
            OnRefusal::Fail => Err(refusal),
            OnRefusal::Wait => Ok(Round::Wait(WaitReason::NotAdmitted { detail: refusal.to_string() })),
        }
    }

    /// The message with which this node introduces itself. It has no cluster id, which marks a node without a cluster.
    fn introduction(&self) -> v1::Introduction {
        let NewcomerState { request, expected_nodes, wanted, .. } = &*self.0;
        v1::Introduction {
            node_uuid: request.node_uuid.to_vec().into(),
            name: request.name.clone(),
            control_address: request.addresses.control.clone(),
            expected_nodes: *expected_nodes,
            is_candidate: self.0.formation.lock().is_candidate,
            cluster_name: wanted.name.clone().unwrap_or_default().into(),
            ..Default::default()
        }
    }
}

/// One round's responses, grouped by the kind of node behind each address.
#[derive(Default)]
struct SeedResponses {
    /// Members of the cluster that this node is meant for.
    related: Vec<SeedMember>,
    /// Members of clusters that this node's settings neither select nor exclude.
    unknown: Vec<SeedMember>,
    strangers: Vec<StrangerSeed>,
    /// Nodes without a cluster.
    fresh: Vec<FreshNode>,
    failures: Vec<SeedFailure>,
}

impl SeedResponses {
    /// Returns what this node does if it is refused. A refusal is final only if all seeds are members, because any
    /// other seed may still lead to a cluster for this node.
    fn on_refusal(&self) -> OnRefusal {
        if self.failures.is_empty() && self.fresh.is_empty() { OnRefusal::Fail } else { OnRefusal::Wait }
    }
}

/// A seed whose cluster has another id or name than the wanted one.
struct StrangerSeed {
    address: String,
    /// Why this node must not join there.
    error: JoinError,
}

/// What a node does if all members that it has asked refuse it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnRefusal {
    Fail,
    Wait,
}

/// The rounds of one attempt to find a cluster. A round follows only if the previous one has lacked nothing but holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundPurpose {
    Search,
    RequestHolds,
    /// Another node has some of the holds, so this node releases the ones that it has got.
    ReleaseHolds,
}

/// The result of asking all seeds once.
enum Round {
    Found(DiscoveryResult),
    /// This node may form the cluster once it has holds from all nodes that respond.
    LacksHolds,
    Wait(WaitReason),
}

impl Discovery for JoiningNode {
    /// Responds to another node's introduction with this node's own. Also records whether the caller has this node as a seed,
    /// and grants or releases the caller's hold: the promise to consent to no other cluster for some time.
    async fn introduce_node(
        &self,
        request: Request<v1::IntroduceNodeRequest>,
    ) -> Result<Response<v1::IntroduceNodeResponse>, Status> {
        let v1::IntroduceNodeRequest { caller, requests_hold, round, is_seed } = request.into_inner();
        let caller = caller.unwrap_or_default();
        let node = Some(self.introduction());

        let mut state = self.0.formation.lock();
        if is_seed {
            state.record_seed_call(&caller, &self.0.wanted);
        }
        // A hold belongs to a uuid, so a caller without one gets none.
        let holds = if caller.node_uuid.is_empty() {
            false
        } else {
            state.update_hold(&caller.node_uuid, round, requests_hold)
        };
        Ok(Response::new(v1::IntroduceNodeResponse { node, holds, ..Default::default() }))
    }
}
