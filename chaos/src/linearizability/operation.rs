//! Client operations in a history, and the possible replies.

use serde::{Deserialize, Serialize};

/// A client operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// A block report. It is applied only if its number is the next one, like a compare-and-set. Reports with an odd
    /// number add the block that clients claim, those with an even number remove it.
    Report {
        /// Incarnation of the reporter.
        incarnation: u64,
        /// Number of the report.
        sequence: u64,
        /// Whether the report replaces all earlier ones.
        reset: bool,
    },
    /// A linearizable lookup of the blocks that encode the number of the last report.
    Read,
    /// Claims the computation of a block.
    Claim {
        /// Number of the client that asks for the claim.
        claimant: u32,
        /// Lifetime of the claim.
        ttl_ms: u64,
    },
    /// Extends a claim.
    Renew {
        /// The token with which the claim was granted.
        token: u64,
        /// Minimum remaining lifetime.
        ttl_ms: u64,
    },
    /// Releases a claim.
    Release {
        /// The token with which the claim was granted.
        token: u64,
    },
    /// Pins a block, or replaces the pin.
    Pin {
        /// Lifetime of the pin.
        ttl_ms: u64,
    },
    /// Extends an existing pin.
    Repin {
        /// New remaining lifetime.
        ttl_ms: u64,
    },
    /// Removes a pin.
    Unpin,
}

impl Operation {
    /// Number of operation kinds.
    pub const KINDS: usize = 8;

    /// Returns the operation's name in statistics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Report { .. } => "report",
            Self::Read => "linearizable lookup",
            Self::Claim { .. } => "claim",
            Self::Renew { .. } => "renew",
            Self::Release { .. } => "release",
            Self::Pin { .. } => "pin",
            Self::Repin { .. } => "renew pin",
            Self::Unpin => "unpin",
        }
    }
}

/// A reply to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The report was applied.
    Applied {
        /// The number expected next.
        next: u64,
    },
    /// The report was not applied because another number is expected; zero if a reset is required.
    Gap {
        /// The number expected next.
        next: u64,
    },
    /// The reporter has a later incarnation.
    Superseded {
        /// The later incarnation.
        incarnation: u64,
    },
    /// The result of a lookup.
    Value {
        /// Number of the last applied report, or zero.
        last: u64,
    },
    /// The client has the claim.
    Granted {
        /// The claim token, which is larger than all earlier tokens in the group.
        token: u64,
        /// Replicated time at which it ends.
        end_ms: u64,
    },
    /// Another client has the claim.
    Held {
        /// Number of the client that has the claim.
        claimant: u32,
        /// Replicated time at which it ends.
        end_ms: u64,
    },
    /// The block is stored, so it cannot be claimed.
    Present,
    /// The claim or pin does not exist any more.
    Gone,
    /// The block is pinned.
    Pinned {
        /// Replicated time at which the pin ends.
        end_ms: u64,
    },
    /// The operation was applied.
    Done {
        /// Whether it changed anything.
        changed: bool,
    },
}

/// Whether the reporter has the block that clients claim after the report `sequence`. Reports with an odd number add that
/// block, and the others remove it.
pub(crate) fn report_holds_block(sequence: u64) -> bool {
    sequence % 2 == 1
}
