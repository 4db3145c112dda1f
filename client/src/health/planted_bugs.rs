//! Planted bugs in the client, for `chaos/tests/planted_bugs.rs`.

hearth_proto::planted_bugs! {
    /// A client follows a seed into any other cluster.
    StrangerFollowed,
    /// A call does not state the cluster that it is meant for.
    CallNotMarked,
    /// An error about unanswered calls names no node and no cause.
    CausesDropped,
}
