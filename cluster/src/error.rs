//! This crate's errors, one type per operation.

use std::path::PathBuf;
use std::{fmt, io};

use hearth_proto::{
    Classified, ClusterId, ClusterLabel, ClusterName, ErrorKind, GroupId, Incarnation, LogIndex, NamespaceId,
    NodeId, v1,
};
use v1::RefusalReason;
use v1::outcome::Kind;

use crate::config::IdentityError;
use crate::raft::{GroupError, OpenError, StoredGroupsError};

/// Why a node could not start from its metadata directory.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A newer build wrote the metadata directory: start that build.
    #[error("the metadata directory has format {found}, and this build reads up to format {supported}")]
    NewerFormat {
        /// The metadata directory's format.
        found: u32,
        /// The newest format this build knows.
        supported: u32,
    },
    /// A build from before the first release wrote the metadata directory.
    #[error(
        "the metadata directory has format {found} of an earlier build, and was not changed: keep a build from before commit \
         7299152d, or empty the data directory"
    )]
    EarlierFormat {
        /// The metadata directory's format.
        found: u32,
    },
    /// A newer build applied commands that this build does not know: start that build.
    #[error("the metadata directory needs a newer build: {detail}")]
    NewerCommands {
        /// The unknown version.
        detail: String,
    },
    /// The metadata directory is damaged. The node must not vote with the remaining data, but it can join again
    /// as a new node.
    #[error(
        "the metadata directory is damaged: {detail}; votes or log entries may be lost, so this node must not vote with it; \
         with --join it joins the cluster again as a new node"
    )]
    Damaged {
        /// The damage.
        detail: String,
    },
    /// The metadata directory belongs to another node: choose the right one.
    #[error("the metadata directory belongs to node {found}, not to node {expected}; correct --data-dir")]
    OtherNode {
        /// The node recorded in the metadata directory.
        found: NodeId,
        /// The node that was to start.
        expected: NodeId,
    },
    /// The metadata directory belongs to another cluster: choose the right one.
    #[error(
        "the metadata directory belongs to cluster {found}, not to cluster {expected}; correct --data-dir"
    )]
    OtherCluster {
        /// The cluster recorded in the metadata directory.
        found: ClusterId,
        /// The cluster that was to start.
        expected: ClusterId,
    },
    /// The operating system refused access, or another process has the metadata directory open.
    #[error("the metadata directory cannot be opened: {0}")]
    Io(#[source] io::Error),
    /// openraft refused the metadata directory's content.
    #[error("the metadata plane cannot run: {detail}")]
    Raft {
        /// The message of openraft.
        detail: String,
    },
}

impl Classified for StartError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Stop
    }
}

impl From<OpenError> for StartError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::NewerFormat { found, supported } => Self::NewerFormat { found, supported },
            OpenError::EarlierFormat { found } => Self::EarlierFormat { found },
            OpenError::Damaged(detail) => Self::Damaged { detail },
            OpenError::OtherNode { found, expected } => {
                Self::OtherNode { found: found.node, expected: expected.node }
            }
            OpenError::OtherCluster { found, expected } => {
                Self::OtherCluster { found: found.cluster, expected: expected.cluster }
            }
            OpenError::Io(error) => Self::Io(error),
        }
    }
}

impl From<StoredGroupsError> for StartError {
    fn from(error: StoredGroupsError) -> Self {
        match error {
            StoredGroupsError::Open(error) => error.into(),
            StoredGroupsError::Group(error) => error.into(),
        }
    }
}

impl From<GroupError> for StartError {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::Store { group, source } => match source.kind() {
                io::ErrorKind::InvalidData => Self::Damaged { detail: format!("group {group}: {source}") },
                io::ErrorKind::Unsupported => {
                    Self::NewerCommands { detail: format!("group {group}: {source}") }
                }
                _ => Self::Io(source),
            },
            GroupError::Raft { .. } => Self::Raft { detail: error.to_string() },
        }
    }
}

/// Voters that a node cannot reach, with the address that it tried. Formatted as the end of a sentence; empty if all
/// voters can be reached.
///
/// If a majority restarts at new addresses at the same time, no leader can commit these addresses. The text then shows
/// which nodes need their old address again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnreachableVoters(pub Vec<(NodeId, String)>);

impl fmt::Display for UnreachableVoters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut prefix = "; unreachable voters:";
        for (node, address) in &self.0 {
            write!(f, "{prefix} node {node} at {address}")?;
            prefix = ",";
        }
        Ok(())
    }
}

/// Why a command was not committed, or may not have been committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No leader accepted the command before the deadline. It was not committed.
    #[error("no leader of group {group} was reached in time{unreachable}")]
    NoLeader {
        /// The group without a reachable leader.
        group: GroupId,
        /// The voters of the group that this node cannot reach.
        unreachable: UnreachableVoters,
    },
    /// The command was sent, but no response arrived. It may or may not be committed. Repeating the same command is safe
    /// (INV-IDEMPOTENT).
    #[error("it is unknown whether the command to group {group} was committed{unreachable}")]
    Unknown {
        /// The group that the command was sent to.
        group: GroupId,
        /// The voters of the group that this node cannot reach.
        unreachable: UnreachableVoters,
    },
    /// The state machine refused the command, and always will.
    #[error("the command was refused: {detail}")]
    Refused {
        /// The kind of refusal.
        reason: RefusalReason,
        /// The explanation.
        detail: String,
    },
    /// The group has stopped on this node.
    #[error("group {group} has stopped on this node: {detail}")]
    Stopped {
        /// The stopped group.
        group: GroupId,
        /// Why it stopped.
        detail: String,
    },
}

impl Classified for ProposeError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NoLeader { .. } | Self::Unknown { .. } => ErrorKind::Retry,
            Self::Refused { .. } => ErrorKind::FixRequest,
            Self::Stopped { .. } => ErrorKind::Stop,
        }
    }
}

/// Why a read could not meet the required freshness.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed the end of its log with a quorum in time. Retry later, or read `any`.
    #[error("no leader of group {group} confirmed the read with a quorum in time{unreachable}")]
    NotConfirmed {
        /// The group without a confirmation.
        group: GroupId,
        /// The voters of the group that this node cannot reach.
        unreachable: UnreachableVoters,
    },
    /// This node had not applied enough of the log in time. Retry, read from another node, or read `any`.
    #[error("this node has applied group {group} up to {applied}, the read needs {wanted}")]
    Behind {
        /// The group that lags.
        group: GroupId,
        /// The last log index that this node has applied.
        applied: LogIndex,
        /// The log index that the read needs.
        wanted: LogIndex,
    },
    /// The cluster has no such group.
    #[error("the cluster has no group {group}")]
    UnknownGroup {
        /// The requested group.
        group: GroupId,
    },
    /// The group no longer runs on this node: read from another one.
    #[error("group {group} has stopped on this node")]
    Stopped {
        /// The stopped group.
        group: GroupId,
    },
    /// This storage node got no response from a directory node in time. Retry later.
    #[error("no directory node responded to this storage node in time: {detail}")]
    NoDirectory {
        /// Why the last attempt failed.
        detail: String,
    },
}

impl Classified for ReadError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NotConfirmed { .. } | Self::NoDirectory { .. } => ErrorKind::Retry,
            Self::Behind { .. } | Self::Stopped { .. } => ErrorKind::Reroute,
            Self::UnknownGroup { .. } => ErrorKind::FixRequest,
        }
    }
}

/// Why a namespace, pin, claim or policy was not changed, or why a wait for a claim failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The state machine refused the command. The detail names the fix.
    #[error("{detail}")]
    Refused {
        /// The kind of refusal.
        reason: RefusalReason,
        /// The explanation.
        detail: String,
    },
    /// The command was not committed, or may not have been committed.
    #[error(transparent)]
    Uncommitted(#[from] ProposeError),
    /// The directory could not be read. A claim may have been granted nevertheless; the call may be repeated.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The pin's size is unknown, because none of its blocks is stored.
    #[error(
        "none of these blocks is stored, so the size of the pin is unknown; put the blocks first, or raise \
         --directory-memory if `hearth doctor` reports a full directory"
    )]
    NothingHeld,
    /// Too many calls wait on this node: call another node, or retry later.
    #[error("too many calls already wait for claims on this node; call another node")]
    TooManyWaiters,
    /// The blocks of the chain kept changing: claim again.
    #[error("blocks of the chain were stored and evicted during the claim; claim again")]
    Unsettled,
}

impl CommandError {
    pub(crate) fn unknown_namespace(id: NamespaceId) -> Self {
        let detail = format!("there is no namespace {id}; create it first");
        Self::Refused { reason: RefusalReason::UnknownNamespace, detail }
    }

    /// Converts an unsuccessful outcome: a refusal, or an outcome that belongs to another command.
    pub(crate) fn unexpected(kind: &Kind) -> Self {
        match kind {
            Kind::Refused(refused) => {
                Self::Refused { reason: refused.reason(), detail: refused.detail.clone() }
            }
            _ => Self::Refused {
                reason: RefusalReason::Unspecified,
                detail: "the leader returned the outcome of another command; upgrade this node".into(),
            },
        }
    }
}

impl Classified for CommandError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Refused { reason: RefusalReason::Limit | RefusalReason::TooEarly, .. } => ErrorKind::Retry,
            Self::Refused { .. } => ErrorKind::FixRequest,
            Self::Uncommitted(error) => error.kind(),
            Self::Read(error) => error.kind(),
            Self::NothingHeld | Self::Unsettled => ErrorKind::Retry,
            Self::TooManyWaiters => ErrorKind::Reroute,
        }
    }
}

/// Why an operator's command failed, or may have failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OperateError {
    /// The command was refused, or could not be committed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The state of the cluster could not be read, which has to happen before the command.
    #[error("the cluster state could not be read: {0}")]
    Read(#[from] ReadError),
    /// The leader returned the outcome of another command.
    #[error("the leader returned the outcome of another command: {detail}")]
    Unexpected {
        /// The outcome.
        detail: String,
    },
}

impl Classified for OperateError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Propose(error) => error.kind(),
            Self::Read(error) => error.kind(),
            Self::Unexpected { .. } => ErrorKind::Stop,
        }
    }
}

/// Why a cluster could not be bootstrapped.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// Only node 1 can bootstrap a cluster.
    #[error("only node 1 can bootstrap a cluster, this is node {0}")]
    NotFirst(NodeId),
    /// The groups could not be initialised.
    #[error("the first member of a group could not be set: {0}")]
    Raft(String),
    /// The identity could not be committed. The caller may repeat the call.
    #[error("the cluster's identity could not be committed")]
    Commit(#[from] ProposeError),
}

impl Classified for BootstrapError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFirst(_) => ErrorKind::FixRequest,
            Self::Raft(_) => ErrorKind::Stop,
            Self::Commit(error) => error.kind(),
        }
    }
}

/// Why a cluster that has lost its majority is not recovered.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum RecoverError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] IdentityError),
    /// The metadata cannot be read.
    #[error(transparent)]
    Metadata(#[from] StartError),
    /// The data directory belongs to no cluster.
    #[error("the data directory {} belongs to no cluster, so there is nothing to recover", path.display())]
    NoCluster { path: PathBuf },
    /// The node was removed, or has not received the metadata yet.
    #[error(
        "node {node} is not a member of the cluster according to its metadata; recover the cluster on another node"
    )]
    NoMember { node: NodeId },
    /// A majority of the voters can run, so the cluster needs no recovery.
    #[error(
        "the cluster has not lost its majority: {answering} of its {voters} voters can run, this node included; start \
         hearthd on this node"
    )]
    HasQuorum {
        /// Voters that respond, including this node if it is a voter.
        answering: usize,
        /// All voters.
        voters: usize,
    },
    /// A process listens at the address of a node, but cannot be asked.
    #[error(
        "{address} accepts connections, but does not respond: {detail}; the node may still run: pass --tls-dir if the \
         cluster uses TLS, or stop that process"
    )]
    Unclear {
        address: String,
        /// Why the call failed.
        detail: String,
    },
    /// A node reports that the cluster works.
    #[error(
        "the node at {address} has a leader, so the cluster works: start hearthd on this node; if the other nodes were \
         lost just now, repeat the command in a few seconds"
    )]
    HasLeader {
        /// The address of that node.
        address: String,
    },
    /// The cluster was recovered before.
    #[error(
        "the cluster was already recovered without this node, by {address}; start hearthd on this node, and it joins \
         again"
    )]
    AlreadyRecovered {
        /// A member of the recovered cluster.
        address: String,
    },
    /// Another node has later metadata.
    #[error(
        "{name} at {address} has later metadata than this node; stop it and recover the cluster there, or more would \
         be lost"
    )]
    NewerNode {
        /// The name of that node.
        name: String,
        address: String,
    },
    /// The data directory was restored from an older copy.
    #[error("the data directory of this node is an old copy; recover the cluster on another node")]
    OldFolder,
}

impl Classified for RecoverError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::DataDir(_) | Self::Metadata(_) => ErrorKind::Stop,
            _ => ErrorKind::FixRequest,
        }
    }
}

/// Why a node could not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The seed's address is not of the form `host:port`.
    #[error("the seed {seed:?} is not an address of the form host:port")]
    BadAddress {
        /// The address as given.
        seed: String,
    },
    /// The seed did not respond before the deadline.
    #[error(
        "the seed {seed} cannot be reached: {detail}; check that hearthd runs there and that --join names \
         its --listen address"
    )]
    Unreachable {
        /// The seed's address.
        seed: String,
        /// The last failure.
        detail: String,
    },
    /// The seed belongs to another cluster than this node.
    #[error(
        "the seed {seed} belongs to cluster {found}, this node belongs to cluster {expected}; correct --join \
         or --cluster-id"
    )]
    OtherCluster {
        /// The seed's address.
        seed: String,
        /// The seed's cluster.
        found: ClusterId,
        /// The cluster that was to be joined.
        expected: ClusterId,
    },
    /// The seed belongs to a cluster with another name than the configured one.
    #[error(
        "the seed {seed} belongs to cluster {found}, not to \"{expected}\"; correct --join or --cluster-name"
    )]
    OtherClusterName {
        /// The seed's address.
        seed: String,
        /// The seed's cluster.
        found: ClusterLabel,
        /// The name in the configuration.
        expected: ClusterName,
    },
    /// The seed responded, but its cluster could not admit the node before the deadline, for example without a leader.
    #[error("the cluster behind seed {seed} cannot admit this node yet: {detail}")]
    NotAdmittedYet {
        /// The seed's address.
        seed: String,
        /// The last failure.
        detail: String,
    },
    /// A node with the same name is up. The caller retries, because that node may have failed just now.
    #[error("{detail}")]
    NameTaken {
        /// Names both nodes and the fix.
        detail: String,
    },
    /// A node has registered with this node's uuid, so the data directory is an older copy. The caller joins with a new uuid.
    #[error("the cluster behind seed {seed} already knows this node: {detail}")]
    OldFolder {
        /// The seed's address.
        seed: String,
        /// The cluster's reason.
        detail: String,
    },
    /// The cluster refused this node.
    #[error("the cluster behind seed {seed} refused this node: {detail}")]
    Refused {
        /// The seed's address.
        seed: String,
        /// The cluster's reason.
        detail: String,
    },
}

impl Classified for JoinError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::BadAddress { .. }
            | Self::OtherCluster { .. }
            | Self::OtherClusterName { .. }
            | Self::OldFolder { .. }
            | Self::Refused { .. } => ErrorKind::FixRequest,
            Self::Unreachable { .. } => ErrorKind::Reroute,
            Self::NotAdmittedYet { .. } | Self::NameTaken { .. } => ErrorKind::Retry,
        }
    }
}

/// Why a member must stop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum MemberError {
    /// Another process registered with this node's identity, most likely from a copy of its data directory. This process must
    /// stop serving (INV-FENCE).
    #[error(
        "another process registered as node {node} and has incarnation {newer} now; run only one process for each \
         --data-dir, and none for a copy of it"
    )]
    Superseded {
        node: NodeId,
        /// The incarnation of the other process.
        newer: Incarnation,
    },
    /// This node's registered process is still running, so the current process uses a copy of its data directory and must
    /// stop.
    #[error(
        "node {node} runs at {original}, and the data directory of this process at {copy} is a copy of that node's; to add \
         a node, start this process with an empty --data-dir and another --name; to move the node, stop it at \
         {original} first"
    )]
    CopiedFolder {
        node: NodeId,
        /// The address of the registered process.
        original: String,
        /// The address of this process.
        copy: String,
    },
    /// The node was removed permanently, and no group needs its vote any more. It must erase its blocks and stop. To join
    /// again it needs an empty data directory.
    #[error(
        "node {node} was removed from the cluster and stops serving; to join again, start it with an empty \
         --data-dir and --join"
    )]
    Removed { node: NodeId },
    /// The cluster has removed the node because it was down for long. It may join as a new node.
    #[error(
        "node {node} was removed from the cluster, because it was down for longer than --remove-down-after-s"
    )]
    Expired { node: NodeId },
    /// The data directory is older than the last registration of this node: it was restored, or another process uses a copy
    /// of it. The directory lacks votes and entries that the node has acknowledged, so the node must not vote with it. It
    /// may join as a new node (INV-MEMBER).
    #[error(
        "the data directory of node {node} is older than its last registration: it was restored or copied"
    )]
    OldFolder { node: NodeId },
    /// The cluster was recovered from the loss of its majority without this node. It may join as a new node.
    #[error("the cluster was recovered without node {node}, whose metadata is no longer valid")]
    LeftBehind { node: NodeId },
    /// The metadata on disk is damaged. The node may join as a new one, as after [`Self::OldFolder`].
    #[error("the metadata directory is damaged: {detail}")]
    Damaged {
        /// The damage.
        detail: String,
    },
    /// The cluster does not know this node, or refuses its build.
    #[error("the cluster refused node {node}: {detail}")]
    Refused {
        node: NodeId,
        /// The cluster's reason.
        detail: String,
    },
    /// The metadata on this node stopped working, for example after a disk error or a command of a newer version.
    #[error("the metadata plane has stopped: {detail}")]
    Stopped {
        /// Why it stopped.
        detail: String,
    },
}

impl MemberError {
    /// Whether the node's identity is no longer valid, but its host may rejoin the cluster with a new one.
    pub fn allows_new_identity(&self) -> bool {
        matches!(
            self,
            Self::Expired { .. } | Self::OldFolder { .. } | Self::LeftBehind { .. } | Self::Damaged { .. }
        )
    }
}

impl Classified for MemberError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Stop
    }
}
