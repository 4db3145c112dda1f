//! The locations of all blocks in a load. The load's gets share them instead of querying the directory again.

use std::collections::HashMap;
use std::time::Instant;

use futures::future::join_all;
use hearth_proto::BlockKey;
use hearth_proto::limits::LOOKUP_BLOCKS_MAX;

use super::lookup::{BlockLocator, LookupResult, LookupRun};
use crate::chain::Chain;

/// The result of [`Client::locate_load`](crate::Client::locate_load).
#[derive(Debug)]
pub struct BlockLocations {
    /// One lookup for each [`LOOKUP_BLOCKS_MAX`] keys.
    lookups: Vec<LookupResult>,
    /// Each key's position among all looked-up keys.
    positions: HashMap<BlockKey, usize>,
}

impl BlockLocations {
    pub(crate) async fn find(locator: &BlockLocator, keys: &[BlockKey], deadline: Instant) -> Self {
        let look_up = async |keys| {
            let lookup = locator.lookup_runs(&[LookupRun::of_transfer(keys)], deadline).await;
            lookup.expect("a chunk is neither empty nor too long")
        };
        let lookups = join_all(keys.chunks(LOOKUP_BLOCKS_MAX).map(look_up)).await;
        Self { lookups, positions: keys.iter().copied().zip(0..).collect() }
    }

    /// Returns the lookup result for a subset of the blocks, for [`Client::get`](crate::Client::get). The result is `None` if
    /// `chain` has a block that is not part of the load.
    pub fn lookup_of(&self, chain: &Chain) -> Option<LookupResult> {
        let mut blocks = Vec::with_capacity(chain.len());
        for key in chain.keys() {
            let position = *self.positions.get(key)?;
            blocks.push((&self.lookups[position / LOOKUP_BLOCKS_MAX], position % LOOKUP_BLOCKS_MAX));
        }
        Some(LookupResult::from_blocks(chain, &blocks))
    }
}
