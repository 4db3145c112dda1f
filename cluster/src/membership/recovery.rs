//! Recovery after a cluster has permanently lost most of its voters: one surviving node continues the cluster.
//!
//! The survivor starts a new epoch, in which it is the only voter. All other nodes are removed. Those that are still running,
//! or return later, learn this from any member and rejoin as new nodes, keeping their blocks.

use std::collections::BTreeSet;

use hearth_proto::limits::SEED_TIMEOUT;
use hearth_proto::v1::command::Body;
use hearth_proto::{ClusterEpoch, ClusterId, NodeId, v1};
use hearth_tls::Tls;
use tokio::net::TcpStream;

use crate::config::{DataDir, Member};
use crate::environment::spawn_blocking;
use crate::error::{RecoverError, StartError};
use crate::membership::discovery::{SeedReply, introduce_to};
use crate::raft::{Identity, LogPosition, StoredGroups};
use crate::state::{Control, command};

/// A node that can continue its cluster without the others. The node is stopped, and its data directory is locked.
#[derive(Debug)]
pub struct Survivor {
    data_dir: DataDir,
    groups: StoredGroups,
    member: Member,
    epoch: ClusterEpoch,
    control_address: String,
    others: Vec<FormerMember>,
}

/// A node that the cluster loses when it is recovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerMember {
    /// The node's id before the recovery.
    pub node: NodeId,
    /// The node's name, as in `hearth status`.
    pub name: String,
    /// The node's last known address, as `host:port`.
    pub address: String,
    /// Whether the node responds. A running node rejoins the recovered cluster automatically.
    pub is_running: bool,
}

impl Survivor {
    /// Reads a stopped node's metadata, and asks all other nodes for theirs. `seeds` are further addresses of the form
    /// `host:port`, for nodes whose address has changed. Changes nothing.
    ///
    /// # Errors
    /// [`RecoverError`] if the cluster must not be recovered with this node: it has a quorum, it was already recovered, or
    /// another node has newer metadata.
    pub async fn open(data_dir: DataDir, seeds: &[String], tls: Option<&Tls>) -> Result<Self, RecoverError> {
        data_dir.check_metadata()?;
        let Some(member) = data_dir.identity().member else {
            return Err(RecoverError::NoCluster { path: data_dir.path("") });
        };

        let identity = Identity { node: member.node_id, cluster: member.cluster_id };
        let dir = data_dir.path("meta");
        let opening = spawn_blocking(move || StoredGroups::open(&dir, identity));
        let opened = opening.await.map_err(|error| StartError::Io(std::io::Error::other(error)))?;
        let groups = opened.map_err(StartError::from)?;

        let own_record = groups.with_control(|control| control.node(member.node_id).cloned());
        let own_record = match own_record {
            Some(record) if record.state() != v1::NodeState::Removed => record,
            _ => return Err(RecoverError::NoMember { node: member.node_id }),
        };
        let others = groups.with_control(|control| former_members(control, member.node_id));
        let control_address = own_record.control_address.clone();
        // The metadata has an epoch of its own only after an earlier recovery.
        let stored_epoch = groups.epoch().map_err(StartError::from)?;
        let epoch = stored_epoch.unwrap_or(member.epoch);

        let mut survivor = Self { data_dir, groups, member, epoch, control_address, others };
        survivor.ask_others(&own_record, seeds, tls).await?;
        Ok(survivor)
    }

    /// The message with which the survivor introduces itself. It has no address, because the node does not run.
    fn introduction(&self, own_record: &v1::NodeRecord) -> v1::Introduction {
        let identity = self.data_dir.identity();
        v1::Introduction {
            node_uuid: own_record.node_uuid.clone(),
            name: identity.name.clone(),
            cluster_id: self.member.cluster_id.0.to_vec().into(),
            epoch: self.epoch.0.to_vec().into(),
            node_id: self.member.node_id.0,
            // The count that the next start would have. It exceeds the last registered count, unless the data directory is an
            // old copy.
            start_count: identity.start_count + 1,
            ..Default::default()
        }
    }

    /// Asks the other members and the `seeds` for their state, and records in `others` which members run. Fails if this node
    /// must not recover the cluster: the cluster still has a leader or a quorum, was recovered already, or has newer metadata
    /// on another node. Also fails if a listening process does not respond, because it may be a voter.
    async fn ask_others(
        &mut self,
        own_record: &v1::NodeRecord,
        seeds: &[String],
        tls: Option<&Tls>,
    ) -> Result<(), RecoverError> {
        let request =
            v1::IntroduceNodeRequest { caller: Some(self.introduction(own_record)), ..Default::default() };
        let mut addresses: Vec<String> = self.others.iter().map(|other| other.address.clone()).collect();
        addresses.extend_from_slice(seeds);

        let mut running = BTreeSet::from([self.member.node_id]);
        let mut newer_node_error = None;
        for (address, answer) in introduce_to(&addresses, &request, tls).await {
            let response = match answer {
                SeedReply::Node(response) => *response,
                SeedReply::Failure(failure) => {
                    // A process that listens but cannot be asked may be a running voter.
                    if accepts_connections(&address).await {
                        return Err(RecoverError::Unclear { address, detail: failure.detail });
                    }
                    continue;
                }
            };
            if response.was_left_behind {
                return Err(RecoverError::AlreadyRecovered { address });
            }
            let node = response.node.unwrap_or_default();
            if node.epoch != self.epoch.0[..] {
                continue;
            }
            if response.has_leader {
                return Err(RecoverError::HasLeader { address });
            }
            if response.has_old_folder {
                return Err(RecoverError::OldFolder);
            }

            running.insert(NodeId(node.node_id));
            let last_entry = LogPosition { term: response.last_log_term, index: response.last_log_index };
            if last_entry > self.groups.last_control_entry() {
                newer_node_error = Some(RecoverError::NewerNode { name: node.name, address });
            }
        }

        // The only voter has a quorum, but its metadata may be a backup, whose namespace ids have been used since.
        let voters = self.groups.voters();
        let is_only_voter = voters == BTreeSet::from([self.member.node_id]);
        // A quorum is reported before a newer node, because no node must recover such a cluster.
        if !is_only_voter && self.groups.have_quorum(&running) {
            let answering = voters.intersection(&running).count();
            return Err(RecoverError::HasQuorum { answering, voters: voters.len() });
        }
        if let Some(error) = newer_node_error {
            return Err(error);
        }

        for other in &mut self.others {
            other.is_running = running.contains(&other.node);
        }
        Ok(())
    }

    /// Rewrites the stored metadata, so that this node is the only member of the cluster in a new epoch. The cluster
    /// serves again once the operator starts the node.
    ///
    /// # Errors
    /// [`RecoverError::Metadata`] if the disk fails. The call may then be repeated.
    pub fn recover(self) -> Result<(), RecoverError> {
        // By the former epochs, the recovered cluster recognises the nodes that it has left behind.
        let mut former_epochs = self.groups.with_control(|control| match control.cluster_record() {
            Some(record) => record.former_epochs.clone(),
            None => Vec::new(),
        });
        former_epochs.push(self.epoch.0.to_vec().into());
        let recover = v1::RecoverCluster { node_id: self.member.node_id.0, former_epochs };
        let command = command::new(Body::RecoverCluster(recover));

        let random_bytes = *uuid::Uuid::new_v4().as_bytes();
        let new_epoch = ClusterEpoch::new(self.epoch.formed_at_ms(), random_bytes);
        let rewritten =
            self.groups.make_only_voter(new_epoch, self.member.node_id, &self.control_address, &command);
        rewritten.map_err(|error| StartError::Io(error).into())
    }

    /// The id of the cluster that is recovered.
    pub fn cluster_id(&self) -> ClusterId {
        self.member.cluster_id
    }

    /// The surviving node's id.
    pub fn node_id(&self) -> NodeId {
        self.member.node_id
    }

    /// The surviving node's name.
    pub fn name(&self) -> &str {
        &self.data_dir.identity().name
    }

    /// The nodes that the cluster loses.
    pub fn others(&self) -> &[FormerMember] {
        &self.others
    }

    /// The replicated time of the last metadata change on this node, in milliseconds since 1970. Later changes are lost.
    pub fn last_change_ms(&self) -> u64 {
        self.groups.with_control(Control::time_ms)
    }
}

/// The nodes that a recovery with `survivor` removes. None of them is marked as running yet.
fn former_members(control: &Control, survivor: NodeId) -> Vec<FormerMember> {
    let mut members = Vec::new();
    for record in control.nodes() {
        let node = NodeId(record.node_id);
        if node == survivor || record.state() == v1::NodeState::Removed {
            continue;
        }
        members.push(FormerMember {
            node,
            name: record.name.clone(),
            address: record.control_address.clone(),
            is_running: false,
        });
    }
    members
}

/// Whether a process listens at an address.
async fn accepts_connections(address: &str) -> bool {
    let connection = tokio::time::timeout(SEED_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connection, Ok(Ok(_)))
}
