//! The chain prefix that one worker holds, and the blocks that it can load.

use hearth_proto::{Classified, ErrorKind, Tier};
use smallvec::SmallVec;

use super::LOAD_SOURCES_MAX;
use crate::cost::LinkSpeed;

/// The location of blocks that a worker can load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The engine's own tiers below its GPU memory.
    Worker,
    /// The node on the worker's host.
    LocalNode,
    /// The other nodes of the cluster.
    Cluster,
}

/// A source from which a worker can load blocks of a chain.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LoadSource {
    /// The tier of the blocks.
    pub tier: Tier,
    /// The location of the blocks.
    pub origin: Origin,
    /// Length in blocks of the contiguous chain prefix that the source has, including the resident blocks.
    pub prefix_blocks: u32,
    /// The speed of the transfer.
    pub speed: LinkSpeed,
}

/// The blocks of a chain that a worker has in GPU memory, and the sources for further blocks.
///
/// The worker uses the sources in order: each continues where the previous sources end.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WorkerPrefix {
    resident_blocks: u32,
    sources: SmallVec<[LoadSource; LOAD_SOURCES_MAX]>,
}

/// A worker has more than `LOAD_SOURCES_MAX` sources. The caller omits the slowest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a worker has more than {LOAD_SOURCES_MAX} sources to load from: omit the slowest")]
pub struct TooManySources;

impl Classified for TooManySources {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

impl WorkerPrefix {
    /// Creates the prefix for a worker that has the chain's first `blocks` blocks and cannot load more.
    pub fn resident(blocks: u32) -> Self {
        Self { resident_blocks: blocks, sources: SmallVec::new() }
    }

    /// Appends a source to the list.
    ///
    /// # Errors
    /// [`TooManySources`]; the caller omits the slowest.
    pub fn add(&mut self, source: LoadSource) -> Result<(), TooManySources> {
        if self.sources.len() >= LOAD_SOURCES_MAX {
            return Err(TooManySources);
        }
        self.sources.push(source);
        Ok(())
    }

    /// Returns the number of blocks from the start of the chain that are in GPU memory.
    pub const fn resident_blocks(&self) -> u32 {
        self.resident_blocks
    }

    /// Returns the sources in the order they are used.
    pub fn sources(&self) -> &[LoadSource] {
        &self.sources
    }
}
