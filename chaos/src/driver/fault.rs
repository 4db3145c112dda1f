//! The faults that the driver can inject, and what they need from the machine.

use hearth_harness::{FakeClock, PartitionSupport, detect_partition_support};

/// Time by which the clock of a node is ahead or behind after [`Fault::WrongClock`]: an hour.
pub(super) const WRONG_CLOCK_OFFSET_MS: i64 = 3_600_000;

/// A failure or disruption that cluster nodes experience in production.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Fault {
    /// A node is killed (SIGKILL) and restarted.
    Kill,
    /// The leader of a Raft group is killed and restarted.
    KillLeader,
    /// More than half of the nodes are killed, and restart together.
    KillMajority,
    /// All nodes but one are killed and restarted.
    KillAllButOne,
    /// All nodes are killed. They restart together, or one after the other.
    KillAll,
    /// A node is stopped (SIGTERM) and restarted.
    Terminate,
    /// A node is paused (SIGSTOP) and resumed.
    Pause,
    /// The leader of a Raft group is paused and resumed.
    PauseLeader,
    /// More than half of the nodes are paused and resumed.
    PauseMajority,
    /// A node is paused for longer than the cluster waits for it.
    LongPause,
    /// A node, some of its links, or all links are cut, in one or both directions. Needs root.
    Partition,
    /// A clock jumps by up to 200 seconds. Clocks then also jump around the other faults. Needs libfaketime.
    ClockJump,
    /// The clock of one node becomes wrong by an hour. Needs libfaketime.
    WrongClock,
    /// A node is killed, and returns with an empty data directory.
    DiskLost,
    /// One of the two drives of a node disappears, and is replaced by an empty one.
    DriveLost,
    /// A node is killed, and returns with a copy of its data directory that is older than its last start.
    FolderRestored,
    /// A node is killed, and returns with other ports.
    AddressChanged,
    /// All nodes are killed, and return with other ports.
    AllAddressesChanged,
    /// A node has no file descriptors left for some seconds.
    DescriptorsExhausted,
    /// A node cannot write to its files for some seconds.
    FilesNotWritable,
    /// A new node joins.
    NodeAdded,
    /// An operator removes a node without draining it.
    NodeRemoved,
    /// A node that has formed a cluster of its own restarts with the seeds of this one. It is then switched off.
    SecondCluster,
    /// A layout is purged while a node with its blocks is down.
    Purged,
}

impl Fault {
    /// Whether the fault may start while the nodes still recover from the previous fault, and the next fault while they
    /// recover from this one. The schedule overlaps two faults only if this holds for both.
    pub(super) fn can_overlap_recovery(self) -> bool {
        matches!(self, Self::Kill | Self::KillMajority | Self::KillAll | Self::Pause | Self::Partition)
    }

    /// Whether the fault can destroy the durable blocks of a node.
    pub(super) fn can_destroy_blocks(self) -> bool {
        // The driver removes a node before it adds one to a cluster of the largest size.
        matches!(
            self,
            Self::DiskLost | Self::DriveLost | Self::FolderRestored | Self::NodeRemoved | Self::NodeAdded
        )
    }

    pub(super) fn targets_leader(self) -> bool {
        matches!(self, Self::KillLeader | Self::PauseLeader)
    }

    pub(super) fn changes_clocks(self) -> bool {
        matches!(self, Self::ClockJump | Self::WrongClock)
    }
}

/// Returns the faults in `wanted` that this machine can inject, and prints what it cannot test.
pub fn supported_faults(wanted: &[Fault]) -> Vec<Fault> {
    let mut faults = wanted.to_vec();
    if faults.contains(&Fault::Partition) {
        match detect_partition_support() {
            PartitionSupport::None => {
                hearth_seeds::report_skip("partitions, which need root and the commands `ip` and `bridge`");
                faults.retain(|fault| *fault != Fault::Partition);
            }
            PartitionSupport::Links => {
                hearth_seeds::report_skip(
                    "one-way partitions, which need the command `nft` and its kernel module",
                );
            }
            PartitionSupport::Directions => {}
        }
    }
    if faults.iter().any(|fault| fault.changes_clocks()) && FakeClock::find().is_none() {
        hearth_seeds::report_skip("clock jumps, which need libfaketime (package faketime)");
        faults.retain(|fault| !fault.changes_clocks());
    }
    faults
}
