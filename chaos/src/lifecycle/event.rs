//! The events of a run. They are drawn from its seed.

use rand::Rng;
use rand_chacha::ChaCha8Rng;

/// Something that happens to the nodes of a cluster in production.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// A node is killed, and returns with an empty data folder.
    DiskLost,
    /// A node is killed, and returns with a copy of its data folder that is older than its last start.
    FolderRestored,
    /// A node is killed, and returns with other ports.
    AddressChanged,
    /// All nodes are killed at once and restarted.
    AllRestarted,
    /// All nodes are killed at once, and return with other ports.
    AllAddressesChanged,
    /// A node has no file descriptors left for some seconds.
    DescriptorsExhausted,
    /// A node cannot write to its files for some seconds.
    FilesNotWritable,
    /// The clock of a node jumps by an hour.
    ClockJumped,
    /// A node is paused for longer than the cluster waits for it.
    Paused,
    /// A new node joins.
    NodeAdded,
    /// A node is removed by an operator.
    NodeRemoved,
    /// One of the two drives of a node disappears, and is replaced by an empty one.
    DriveLost,
    /// All nodes but one are killed, and return later.
    MajorityLost,
    /// A node that has formed a cluster of its own restarts with the seeds of this one. It is then switched off.
    SecondCluster,
    /// A layout is purged while a node with its blocks is down.
    Purged,
}

impl Event {
    /// All events.
    pub const ALL: [Self; 15] = [
        Self::DiskLost,
        Self::FolderRestored,
        Self::AddressChanged,
        Self::AllRestarted,
        Self::AllAddressesChanged,
        Self::DescriptorsExhausted,
        Self::FilesNotWritable,
        Self::ClockJumped,
        Self::Paused,
        Self::NodeAdded,
        Self::NodeRemoved,
        Self::DriveLost,
        Self::MajorityLost,
        Self::SecondCluster,
        Self::Purged,
    ];

    /// Draws the next event. Each one occurs once before any occurs again; `remaining` has those that did not yet.
    pub(super) fn draw(rng: &mut ChaCha8Rng, remaining: &mut Vec<Self>) -> Self {
        if remaining.is_empty() {
            remaining.extend(Self::ALL);
        }
        remaining.swap_remove(rng.random_range(0..remaining.len()))
    }
}
