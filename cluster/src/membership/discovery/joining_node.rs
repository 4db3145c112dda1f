//! A node without a cluster: it answers the introductions of other nodes, and looks for a cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::v1;
use hearth_proto::v1::discovery_server::{Discovery, DiscoveryServer};
use hearth_proto::{Classified, ClusterName, ErrorKind};
use hearth_tls::Tls;
use parking_lot::Mutex;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::formation::{ALL_SEEDS_TIME, Decision, FreshNode, LISTEN_TIME, SeedView, WaitReason};
use super::join::{JoinGrant, JoinRequest, REFUSED_PAUSE, request_join};
use super::seeds::{Answer, SEED_CALL_VALID, SeedFailure, introduce_to};
use super::wanted_cluster::{Relation, SeedMember, WantedCluster, describe_two_clusters};
use crate::config::PROPOSE_ATTEMPT_MS;
use crate::error::JoinError;
use crate::planted_bugs::PlantedBug;

/// Shortest pause between two rounds of asking all seeds.
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// How long a node forms no cluster after another one has asked for that. Within this time the other node has to start
/// as the member of its new cluster.
const HOLD: Duration = Duration::from_secs(30);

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

/// What a node without a cluster has learned from calls, and what it answers.
#[derive(Debug, Default)]
struct FormationState {
    hold: Option<Hold>,
    /// The uuid of the last node that has had the hold. If that node calls as a member, its cluster is the wanted one.
    last_holder_uuid: Option<Vec<u8>>,
    is_seed: bool,
    is_candidate: bool,
    /// Whether the last round has found a member of a cluster.
    has_found_cluster: bool,
    /// The last member of the wanted cluster that has called this node as its seed, and the time.
    calling_member: Option<(SeedMember, Instant)>,
}

/// The promise to consent to the cluster of one node only.
#[derive(Debug)]
struct Hold {
    holder_uuid: Vec<u8>,
    round: u64,
    until: Instant,
}

impl FormationState {
    fn calling_member(&self) -> Option<SeedMember> {
        let (member, called_at) = self.calling_member.as_ref()?;
        (called_at.elapsed() < SEED_CALL_VALID).then(|| member.clone())
    }

    /// Grants or releases the hold of a node. Returns whether the node has it.
    fn update_hold(&mut self, uuid: &[u8], round: u64, is_requested: bool) -> bool {
        let now = Instant::now();
        // A delayed call of an earlier round must not release the hold.
        self.hold.take_if(|hold| hold.until <= now || hold.holder_uuid == uuid && hold.round < round);
        if !is_requested || self.has_found_cluster || self.calling_member().is_some() {
            return false;
        }
        let new = || Hold { holder_uuid: uuid.to_vec(), round, until: now + HOLD };
        if self.hold.get_or_insert_with(new).holder_uuid != uuid {
            return false;
        }
        self.last_holder_uuid = Some(uuid.to_vec());
        true
    }
}

/// What a node without a cluster has found.
#[derive(Debug)]
pub enum DiscoveryResult {
    /// A cluster has admitted the node.
    Admitted(JoinGrant),
    /// There is no cluster, and the others wait for this node to form one.
    NoCluster,
}

impl JoiningNode {
    /// Creates the node. `seeds` are addresses of the form `host:port`, possibly with its own. With `expected_nodes` it
    /// may form a cluster once that many nodes have found each other; without it, the node only joins one. With a
    /// `cluster_name` it joins no cluster of another name.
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
    /// [`JoinError`] if every seed refuses this node for a reason that only another configuration removes.
    ///
    /// # Cancel safety
    /// The cluster may have admitted the node although the future was dropped. A later call gets the same identity.
    pub async fn find_cluster(
        &self,
        mut report: impl FnMut(&WaitReason),
    ) -> Result<DiscoveryResult, JoinError> {
        let (mut last, mut round) = (None, 0);
        // The pauses differ between nodes, so that two candidates do not keep taking a part of the holds.
        let pause = ROUND_PAUSE + Duration::from_millis(self.0.request.node_uuid[0].into());
        loop {
            let mut reason = WaitReason::AnotherForms { name: "another node".into() };
            // If another node has some of the holds, the third round releases the others.
            for requests_hold in [false, true, false] {
                round += 1;
                match self.ask_seeds(round, requests_hold).await? {
                    Round::Found(found) => return Ok(found),
                    Round::RequestHolds => {}
                    Round::Wait(cause) => {
                        reason = cause;
                        break;
                    }
                }
            }
            if last.as_ref() != Some(&reason) {
                report(&reason);
                last = Some(reason);
            }
            tokio::time::sleep(pause).await;
        }
    }

    async fn ask_seeds(&self, round: u64, requests_hold: bool) -> Result<Round, JoinError> {
        let request = v1::IntroduceNodeRequest {
            caller: Some(self.introduction()),
            requests_hold,
            round,
            is_seed: true,
        };
        let answers = introduce_to(&self.0.seeds, &request, self.0.tls.as_ref()).await;
        let SeedAnswers { related, unknown, mut refusals, fresh, mut failures } = self.sort_answers(answers);
        let is_complete = failures.is_empty() && fresh.is_empty();
        let calling_member = {
            let mut state = self.0.formation.lock();
            state.has_found_cluster = !related.is_empty() || !unknown.is_empty();
            state.calling_member()
        };
        if PlantedBug::StrangerJoined.is_on() && !unknown.is_empty() {
            return self.join_through(&unknown, is_complete).await;
        }
        if let Some(reason) = describe_two_clusters(&related) {
            return Ok(Round::Wait(reason));
        }
        if !related.is_empty() {
            return self.join_through(&related, is_complete).await;
        }
        if let Some(member) = calling_member {
            return Ok(match self.join_through(std::slice::from_ref(&member), false).await? {
                Round::Wait(reason) => Round::Wait(WaitReason::ClusterExists {
                    member: member.address,
                    detail: reason.to_string(),
                }),
                round => round,
            });
        }
        if let Some(reason) = describe_two_clusters(&unknown) {
            return Ok(Round::Wait(reason));
        }
        if let Some(member) = unknown.first() {
            if let Some(reason) = self.reason_to_doubt(member, &fresh, &failures) {
                return Ok(Round::Wait(reason));
            }
            return self.join_through(&unknown, is_complete).await;
        }
        if is_complete && let Some((_, error)) = refusals.pop() {
            return Err(error);
        }
        // For the formation, a stranger counts as a seed that does not answer.
        failures.extend(
            refusals.into_iter().map(|(seed, error)| SeedFailure { seed, detail: error.to_string() }),
        );
        Ok(self.decide_formation(fresh, failures, round, requests_hold))
    }

    /// Returns why this node waits before it joins a cluster with other seeds than its own. The member's address may have
    /// passed to that cluster, while the right one still exists.
    fn reason_to_doubt(
        &self,
        member: &SeedMember,
        fresh: &[FreshNode],
        failures: &[SeedFailure],
    ) -> Option<WaitReason> {
        let waited = self.0.started_at.elapsed();
        let is_own_seed = fresh.iter().any(|node| node.uuid == self.0.request.node_uuid);
        let awaited = match failures.first() {
            Some(failure) if waited < ALL_SEEDS_TIME => {
                format!("up to {ALL_SEEDS_TIME:?} for the seed {failure}")
            }
            _ if is_own_seed && waited < LISTEN_TIME => {
                "for calls of a cluster with its own seeds".to_owned()
            }
            _ => return None,
        };
        let detail =
            format!("cluster {} has other seeds than this node, which first waits {awaited}", member.cluster);
        Some(WaitReason::NotAdmitted { detail })
    }

    fn sort_answers(&self, answers: Vec<(String, Answer)>) -> SeedAnswers {
        let mut sorted = SeedAnswers::default();
        for (address, answer) in answers {
            let response = match answer {
                Answer::Node(response) => response,
                Answer::Failure(failure) => {
                    sorted.failures.push(failure);
                    continue;
                }
            };
            let Some(node) = response.node else { continue };
            if let Some(mut member) = SeedMember::from_introduction(address.clone(), &node)
                && !PlantedBug::MembersIgnored.is_on()
            {
                member.is_suspended = response.is_suspended;
                match self.0.wanted.relation_to(&member) {
                    Relation::Related => sorted.related.push(member),
                    Relation::Unknown => sorted.unknown.push(member),
                    Relation::Stranger(error) => sorted.refusals.push((address, error)),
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

    fn decide_formation(
        &self,
        fresh: Vec<FreshNode>,
        failures: Vec<SeedFailure>,
        round: u64,
        requests_hold: bool,
    ) -> Round {
        let mut state = self.0.formation.lock();
        let uuid = self.0.request.node_uuid.to_vec();
        let own = FreshNode {
            holds: state.update_hold(&uuid, round, requests_hold),
            is_candidate: state.is_candidate,
            uuid,
            name: self.0.request.name.clone(),
            expected_nodes: self.0.expected_nodes,
        };
        let decision =
            SeedView { own, fresh, failures, is_seed: state.is_seed, waited: self.0.started_at.elapsed() }
                .decide();
        state.is_candidate = decision.is_candidate();
        match decision {
            Decision::Form => Round::Found(DiscoveryResult::NoCluster),
            Decision::RequestHolds => Round::RequestHolds,
            Decision::Wait(reason) => Round::Wait(reason),
        }
    }

    /// Asks one member after the other to admit this node. `is_complete` is true if all seeds are members, so that a
    /// refusal by all of them is final.
    async fn join_through(&self, members: &[SeedMember], is_complete: bool) -> Result<Round, JoinError> {
        let mut refusal = None;
        let mut delay = None;
        for member in members {
            // The address may pass to another cluster between the two calls.
            let request = JoinRequest { expected_cluster: Some(member.cluster.id), ..self.0.request.clone() };
            let deadline = Instant::now() + Duration::from_millis(PROPOSE_ATTEMPT_MS);
            match request_join(&member.address, request, self.0.tls.as_ref(), deadline).await {
                Ok(grant) => return Ok(Round::Found(DiscoveryResult::Admitted(grant))),
                // Every member would give this answer.
                Err(JoinError::NameTaken { detail }) => {
                    tokio::time::sleep(REFUSED_PAUSE).await;
                    return Ok(Round::Wait(WaitReason::NameTaken { detail }));
                }
                Err(error) if error.kind() == ErrorKind::FixRequest => refusal = Some(error),
                Err(error) => delay = Some(error),
            }
        }
        match (delay, refusal) {
            (None, Some(refusal)) if is_complete => Err(refusal),
            (Some(error), _) | (None, Some(error)) => {
                Ok(Round::Wait(WaitReason::NotAdmitted { detail: error.to_string() }))
            }
            (None, None) => unreachable!("there is at least one member, and each one answers"),
        }
    }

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

/// The answers of one round, by what the node behind each address is.
#[derive(Default)]
struct SeedAnswers {
    /// Members of the cluster that this node is meant for.
    related: Vec<SeedMember>,
    /// Members of clusters about which the settings of this node say nothing.
    unknown: Vec<SeedMember>,
    /// The addresses of strangers, each with the reason why this node must not join there.
    refusals: Vec<(String, JoinError)>,
    fresh: Vec<FreshNode>,
    failures: Vec<SeedFailure>,
}

/// The result of asking all seeds once.
enum Round {
    Found(DiscoveryResult),
    RequestHolds,
    Wait(WaitReason),
}

#[tonic::async_trait]
impl Discovery for JoiningNode {
    async fn introduce_node(
        &self,
        request: Request<v1::IntroduceNodeRequest>,
    ) -> Result<Response<v1::IntroduceNodeResponse>, Status> {
        let v1::IntroduceNodeRequest { caller, requests_hold, round, is_seed } = request.into_inner();
        let caller = caller.unwrap_or_default();
        let node = Some(self.introduction());
        let mut state = self.0.formation.lock();
        state.is_seed |= is_seed;
        let has_had_hold = state.last_holder_uuid.as_deref() == Some(&caller.node_uuid[..]);
        if is_seed
            && let Some(member) = SeedMember::from_introduction(caller.control_address.clone(), &caller)
            && self.0.wanted.accepts_caller(&member, has_had_hold)
            && !PlantedBug::CallingMembersIgnored.is_on()
        {
            state.calling_member = Some((member, Instant::now()));
        }
        let holds =
            !caller.node_uuid.is_empty() && state.update_hold(&caller.node_uuid, round, requests_hold);
        Ok(Response::new(v1::IntroduceNodeResponse { node, holds, ..Default::default() }))
    }
}
