//! A node without a cluster: it answers the introductions of other nodes, and looks for a cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::v1;
use hearth_proto::v1::discovery_server::{Discovery, DiscoveryServer};
use hearth_proto::{Classified, ErrorKind};
use hearth_tls::Tls;
use parking_lot::Mutex;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::formation::{Decision, FreshNode, SeedView, WaitReason};
use super::join::{JoinGrant, JoinRequest, request_join};
use super::seeds::{Answer, SEED_CALL_VALID, introduce_to};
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
    expected_nodes: u32,
    tls: Option<Tls>,
    started_at: Instant,
    formation: Mutex<FormationState>,
}

/// What a node without a cluster has learned from calls, and what it answers.
#[derive(Debug, Default)]
struct FormationState {
    hold: Option<Hold>,
    is_seed: bool,
    is_candidate: bool,
    /// Whether the last round has found a member of a cluster.
    has_found_cluster: bool,
    /// The address of the last member that has called this node as its seed, and the time.
    calling_member: Option<(String, Instant)>,
}

/// The promise to consent to the cluster of one node only.
#[derive(Debug)]
struct Hold {
    holder_uuid: Vec<u8>,
    round: u64,
    until: Instant,
}

impl FormationState {
    fn calling_member(&self) -> Option<String> {
        self.calling_member
            .clone()
            .filter(|(_, at)| at.elapsed() < SEED_CALL_VALID)
            .map(|(address, _)| address)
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
        self.hold.get_or_insert_with(new).holder_uuid == uuid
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
    /// may form a cluster once that many nodes have found each other; without it, the node only joins one.
    pub fn new(
        request: JoinRequest,
        seeds: Vec<String>,
        expected_nodes: Option<u32>,
        tls: Option<Tls>,
    ) -> Self {
        let expected_nodes = expected_nodes.unwrap_or(0);
        Self(Arc::new(NewcomerState {
            request,
            seeds,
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
        let NewcomerState { seeds, tls, .. } = &*self.0;
        let request = v1::IntroduceNodeRequest {
            caller: Some(self.introduction()),
            requests_hold,
            round,
            is_seed: true,
        };
        let (mut members, mut fresh, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        for (address, answer) in introduce_to(seeds, &request, tls.as_ref()).await {
            match answer {
                Answer::Node(response) => {
                    let Some(node) = response.node else { continue };
                    if node.cluster_id.is_empty() || PlantedBug::MembersIgnored.is_on() {
                        fresh.push(FreshNode {
                            uuid: node.node_uuid.to_vec(),
                            name: node.name,
                            expected_nodes: node.expected_nodes,
                            holds: response.holds,
                            is_candidate: node.is_candidate,
                        });
                    } else {
                        members.push(address);
                    }
                }
                Answer::Failure(failure) => failures.push(failure),
            }
        }
        self.0.formation.lock().has_found_cluster = !members.is_empty();
        if !members.is_empty() {
            return self.join_through(&members, failures.is_empty() && fresh.is_empty()).await;
        }
        let calling_member = self.0.formation.lock().calling_member();
        if let Some(member) = calling_member {
            return Ok(match self.join_through(std::slice::from_ref(&member), false).await? {
                Round::Wait(reason) => {
                    Round::Wait(WaitReason::ClusterExists { member, detail: reason.to_string() })
                }
                round => round,
            });
        }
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
        Ok(match decision {
            Decision::Form => Round::Found(DiscoveryResult::NoCluster),
            Decision::RequestHolds => Round::RequestHolds,
            Decision::Wait(reason) => Round::Wait(reason),
        })
    }

    /// Asks one member after the other to admit this node. `is_complete` is true if all seeds are members, so that a
    /// refusal by all of them is final.
    async fn join_through(&self, members: &[String], is_complete: bool) -> Result<Round, JoinError> {
        let mut refusal = None;
        let mut delay = None;
        for address in members {
            let deadline = Instant::now() + Duration::from_millis(PROPOSE_ATTEMPT_MS);
            match request_join(address, self.0.request.clone(), self.0.tls.as_ref(), deadline).await {
                Ok(grant) => return Ok(Round::Found(DiscoveryResult::Admitted(grant))),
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
        let NewcomerState { request, expected_nodes, .. } = &*self.0;
        v1::Introduction {
            node_uuid: request.node_uuid.to_vec().into(),
            name: request.name.clone(),
            control_address: request.addresses.control.clone(),
            expected_nodes: *expected_nodes,
            is_candidate: self.0.formation.lock().is_candidate,
            ..Default::default()
        }
    }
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
        let is_member = !caller.cluster_id.is_empty()
            && self.0.request.expected_cluster.is_none_or(|expected| caller.cluster_id == expected.0[..]);
        let mut state = self.0.formation.lock();
        state.is_seed |= is_seed;
        if is_seed && is_member && !PlantedBug::CallingMembersIgnored.is_on() {
            state.calling_member = Some((caller.control_address, Instant::now()));
        }
        let holds =
            !caller.node_uuid.is_empty() && state.update_hold(&caller.node_uuid, round, requests_hold);
        Ok(Response::new(v1::IntroduceNodeResponse { node, holds, ..Default::default() }))
    }
}
