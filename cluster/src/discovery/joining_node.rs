//! A node without a cluster: it answers the introductions of other nodes, and looks for a cluster.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use hearth_proto::v1;
use hearth_proto::v1::discovery_server::{Discovery, DiscoveryServer};
use hearth_proto::{Classified, ErrorKind};
use hearth_tls::Tls;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::formation::{Decision, FreshNode, SeedView, WaitReason};
use super::join::{JoinGrant, JoinRequest, request_join};
use super::seeds::{Answer, introduce_to};
use crate::config::PROPOSE_ATTEMPT_MS;
use crate::error::JoinError;
use crate::planted_bugs::PlantedBug;

/// Pause between two rounds of asking all seeds.
const ROUND_PAUSE: Duration = Duration::from_millis(300);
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
    /// The uuid of the node that has this node's promise to form no cluster, and the end of that promise.
    hold: Mutex<Option<(Vec<u8>, Instant)>>,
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
        Self(Arc::new(NewcomerState { request, seeds, expected_nodes, tls, hold: Mutex::default() }))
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
        let mut last = None;
        let mut requests_hold = false;
        loop {
            let reason = match self.ask_seeds(requests_hold).await? {
                Round::Found(found) => return Ok(found),
                Round::RequestHolds => {
                    requests_hold = true;
                    continue;
                }
                Round::Wait(reason) => reason,
            };
            requests_hold = false;
            if last.as_ref() != Some(&reason) {
                report(&reason);
                last = Some(reason);
            }
            tokio::time::sleep(ROUND_PAUSE).await;
        }
    }

    async fn ask_seeds(&self, requests_hold: bool) -> Result<Round, JoinError> {
        let NewcomerState { seeds, tls, .. } = &*self.0;
        let request = v1::IntroduceNodeRequest { caller: Some(self.introduction()), requests_hold };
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
                        });
                    } else {
                        members.push(address);
                    }
                }
                Answer::Failure(failure) => failures.push(failure),
            }
        }
        if !members.is_empty() {
            return self.join_through(&members, failures.is_empty() && fresh.is_empty()).await;
        }
        let own_uuid = self.0.request.node_uuid.to_vec();
        let own = FreshNode {
            holds: requests_hold && self.hold_for(&own_uuid),
            uuid: own_uuid,
            name: self.0.request.name.clone(),
            expected_nodes: self.0.expected_nodes,
        };
        Ok(match (SeedView { own, fresh, failures }).decide() {
            Decision::Form => Round::Found(DiscoveryResult::NoCluster),
            Decision::RequestHolds if !requests_hold => Round::RequestHolds,
            // The other nodes have given their promise to another node. Either that node forms the cluster, or the
            // promises expire.
            Decision::RequestHolds => Round::Wait(WaitReason::AnotherForms { name: "another node".into() }),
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
            ..Default::default()
        }
    }

    /// Promises the node `uuid` that no other node forms a cluster with the consent of this one for some time. Returns
    /// false if another node has that promise.
    fn hold_for(&self, uuid: &[u8]) -> bool {
        let now = Instant::now();
        let mut hold = self.0.hold.lock().unwrap_or_else(PoisonError::into_inner);
        if hold.as_ref().is_some_and(|(holder, until)| holder != uuid && *until > now) {
            return false;
        }
        *hold = Some((uuid.to_vec(), now + HOLD));
        true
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
        let v1::IntroduceNodeRequest { caller, requests_hold } = request.into_inner();
        let caller = caller.unwrap_or_default();
        let holds = requests_hold && !caller.node_uuid.is_empty() && self.hold_for(&caller.node_uuid);
        let node = Some(self.introduction());
        Ok(Response::new(v1::IntroduceNodeResponse { node, holds, ..Default::default() }))
    }
}
