//! Prediction of the run that a chain leads to, so that its memory is loaded before the search needs it.
//!
//! Before a long chain is followed, the table is queried for a few samples of its blocks. The last sample that it
//! contains predicts the run. Chain and index diverge between this sample and the next one. The search verifies the
//! prediction.

use std::ops::Range;

use crossbeam_epoch::Guard;

use super::PrefixIndex;
use super::table::BlockLocation;

/// Number of samples.
const SAMPLES: usize = 8;
/// Minimum length of a chain for which the run is predicted. Shorter chains are searched without a prediction.
const CHAIN_MIN: usize = 64;

/// The last sample that the table contains, and its location. The location is a guess, because another block may have
/// the same tag.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunPrediction {
    at: usize,
    location: BlockLocation,
    /// Distance between samples, in blocks.
    step: usize,
}

impl RunPrediction {
    /// Returns the predicted location of another block of the chain, if it is in the same run.
    #[inline]
    pub(super) fn location_of(self, at: usize) -> Option<BlockLocation> {
        let offset = (self.location.offset as usize + at).checked_sub(self.at)?;
        Some(BlockLocation { offset: offset as u32, ..self.location })
    }

    /// Estimates the number of equal blocks from block `at` on, if `location` is as predicted. The sample that is in
    /// the table gives the minimum, the next one the maximum.
    #[inline]
    pub(super) fn common_range(self, at: usize, location: BlockLocation) -> Range<usize> {
        match (self.at + 1).checked_sub(at) {
            Some(same) if self.location_of(at) == Some(location) => same..same + self.step - 1,
            _ => 0..0,
        }
    }
}

impl PrefixIndex {
    /// Prefetches the table slots of the samples.
    #[inline]
    pub(super) fn prefetch_samples(&self, chain: &[u64], guard: &Guard) {
        let step = sample_distance(chain);
        let mut at = step.wrapping_sub(1);
        while let Some(hash) = chain.get(at) {
            self.table.prefetch(self.table.keyed_hash(*hash), 1, guard);
            at += step;
        }
    }

    /// Queries the table for the samples, and prefetches the run of the last one that it contains.
    #[inline]
    pub(super) fn predict_run(&self, chain: &[u64], guard: &Guard) -> Option<RunPrediction> {
        let step = sample_distance(chain);
        let mut at = (SAMPLES * step).checked_sub(1)?;
        let location = loop {
            match self.table.first_match(self.table.keyed_hash(chain[at]), guard) {
                Some(location) => break location,
                None => at = at.checked_sub(step)?,
            }
        };
        let prediction = RunPrediction { at, location, step };
        let end = location.offset + prediction.step.min(chain.len() - at) as u32;
        self.runs.get(location.run)?.prefetch(location.offset..end, guard);
        Some(prediction)
    }
}

/// Returns the distance between samples in blocks, or zero for a short chain.
#[inline]
fn sample_distance(chain: &[u64]) -> usize {
    if chain.len() < CHAIN_MIN { 0 } else { chain.len() / SAMPLES }
}
