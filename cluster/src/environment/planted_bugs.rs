//! This crate's planted bugs, for `chaos/tests/planted_bugs.rs`.

hearth_proto::planted_bugs! {
    /// A vote is acknowledged before it is on disk.
    VoteNotSynced,
    /// Log entries are acknowledged before they are on disk.
    AppendNotSynced,
    /// An append that times out counts as acknowledged by the follower.
    CommitWithoutQuorum,
    /// The log is not truncated before other entries replace its end.
    TruncateIgnored,
    /// A snapshot omits its last record.
    SnapshotDropsRecord,
    /// A report that was applied before is applied again.
    DuplicateReportApplied,
    /// A report is applied although the previous one is missing.
    GapAccepted,
    /// A report of a previous incarnation is applied.
    OldIncarnationAccepted,
    /// A resync keeps the replicas in the directory that the node no longer holds.
    ResyncKeepsAll,
    /// A process that replaces another one gets the same incarnation.
    IncarnationKept,
    /// A lookup returns replicas of a previous incarnation.
    LookupIgnoresIncarnation,
    /// A client renews its expired claim although another client has the claim now.
    ExpiredClaimRenewed,
    /// A claim ends later than it expires.
    ExpiredClaimKept,
    /// A snapshot omits the last claim token, which is then issued again.
    TokenReissued,
    /// A leader confirms reads without asking a quorum, as if it had a lease that a pause does not end.
    LeaseReadAfterPause,
    /// A read is served before this node has applied the log index that the leader confirmed.
    ReadNotAwaited,
    /// A control group snapshot omits the pins.
    SnapshotDropsPins,
    /// A pin is checked against the quota without the other pins of its namespace.
    OtherPinsIgnored,
    /// An unpin is acknowledged, but the pin stays.
    UnpinIgnored,
    /// Each node applies commands at the time of its own clock.
    LocalClockUsed,
    /// The replicated time is that of the current leader's clock, even if it was later before.
    TimeGoesBack,
    /// A node whose data directory was replaced by an older copy continues with it.
    OldFolderAccepted,
    /// A node that repeats its request to join gets another identity.
    AdmittedTwice,
    /// A node without its data directory gets the identity of the lost node with its name.
    IdentityReused,
    /// A lost node keeps its votes when a node with its name joins.
    NamesakeKept,
    /// An absent node is removed when a node with its name joins.
    NamesakeRemoved,
    /// A new node is ready although a group is missing voters.
    MissingVotersIgnored,
    /// A removed node keeps its vote.
    RemovedVoterKept,
    /// Members do not adopt the addresses with which others introduce themselves.
    IntroductionIgnored,
    /// A node forms a cluster before it has found the expected number of nodes.
    ExpectedNodesIgnored,
    /// A node forms a cluster although a seed belongs to one.
    MembersIgnored,
    /// A restarted node is ready although its groups do not have all their voters yet.
    RestartedNodeReady,
    /// A node that is no seed forms a cluster without the consent of the seeds.
    NonSeedForms,
    /// A seed without a cluster ignores the members that call it.
    CallingMembersIgnored,
    /// A cluster continues to serve after it has met an older one.
    OlderClusterIgnored,
    /// An older cluster stops a newer one that has another name.
    StrangerTakesPrecedence,
    /// A voter that is stopping or down keeps its vote for a minute.
    AbsentVoterKept,
    /// A group whose learners are all absent adds no further one for a minute.
    SpareLearnerMissing,
    /// A node does not announce its graceful shutdown.
    StopNotAnnounced,
    /// A host that the cluster has removed by itself cannot join again.
    ExpiredHostRefused,
    /// A new node joins any cluster that responds at one of its seeds.
    StrangerJoined,
    /// Voters that stop together do not wait for a new learner.
    NewLearnerNotAwaited,
    /// The leader declares silent nodes down although they respond to probes.
    SilenceTrusted,
    /// A leader that other nodes cannot use keeps its role.
    UnusableLeaderKept,
    /// A storage node keeps following a directory node that other nodes cannot use.
    UnusableNodeFollowed,
    /// Probes send no large message.
    ProbesAreSmall,
    /// A probe succeeds if an old connection works.
    OldConnectionTrusted,
}
