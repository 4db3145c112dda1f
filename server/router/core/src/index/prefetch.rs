//! Run prediction, which prefetches a run's memory before the search needs it.
//!
//! Before following a long chain, the search looks up a few sample blocks in the table. The last sample found predicts the
//! run, and the chain diverges from the index between that sample and the next. The search verifies the prediction.

use std::ops::Range;

use crossbeam_epoch::Guard;

use super::PrefixIndex;
use super::table::BlockLocation;

/// Number of samples.
const SAMPLES: usize = 8;
/// Minimum length of a chain for which the run is predicted. Shorter chains are searched without a prediction.
const CHAIN_BLOCKS_MIN: usize = 64;

const _: () = assert!(SAMPLES <= CHAIN_BLOCKS_MIN, "the distance between samples is at least one block");

/// The last sample that the table contains, and its location. The location is a guess, because another block may have
/// the same tag.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunPrediction {
    /// Position of the sample in the chain.
    sample_at: usize,
    location: BlockLocation,
    /// Distance between samples, in blocks.
    step: usize,
}

impl RunPrediction {
    /// Returns the location that block `at` of the chain has if it is in the same run as the sampled block. Returns
    /// `None` if that location would be before the start of the run.
    #[inline]
    pub(super) fn location_of(self, at: usize) -> Option<BlockLocation> {
        let offset = (self.location.offset as usize + at).checked_sub(self.sample_at)?;
        Some(BlockLocation { offset: offset as u32, ..self.location })
    }

    /// Estimates the minimum and the maximum number of blocks that the chain and the run have in common from block `at`
    /// on. They diverge after the last sampled block that the table contains, and no later than at the next sampled
    /// block.
    ///
    /// `location` is where block `at` was found. Returns `0..0`, which means no estimate, if that is not the predicted
    /// location, or if `at` is beyond the sampled block.
    #[inline]
    pub(super) fn common_range(self, at: usize, location: BlockLocation) -> Range<usize> {
        let Some(common_min) = (self.sample_at + 1).checked_sub(at) else { return 0..0 };
        if self.location_of(at) != Some(location) {
            return 0..0;
        }
        common_min..common_min + self.step - 1
    }
}

impl PrefixIndex {
    /// Prefetches the table slots for evenly spaced blocks in a long chain. [`Self::predict_run`] looks these samples up
    /// later.
    #[inline]
    pub(super) fn prefetch_samples(&self, chain: &[u64], guard: &Guard) {
        let Some(step) = sample_distance(chain) else { return };
        let mut at = step - 1;
        while let Some(hash) = chain.get(at) {
            self.table.prefetch(self.table.keyed_hash(*hash), 1, guard);
            at += step;
        }
    }

    /// Predicts the run in which a long chain's match ends, and prefetches that run's memory. The function looks up evenly
    /// spaced blocks, and predicts the run that contains the last one found in the table. Returns `None` for a short chain,
    /// or if the table contains none of these blocks.
    #[inline]
    pub(super) fn predict_run(&self, chain: &[u64], guard: &Guard) -> Option<RunPrediction> {
        let step = sample_distance(chain)?;
        for sample in (1..=SAMPLES).rev() {
            let sample_at = sample * step - 1;
            let keyed = self.table.keyed_hash(chain[sample_at]);
            let Some(location) = self.table.first_match(keyed, guard) else { continue };

            // The search compares the blocks between this sample and the next one.
            let compared_blocks = step.min(chain.len() - sample_at) as u32;
            let run = self.runs.get(location.run)?;
            run.prefetch(location.offset..location.offset + compared_blocks, guard);
            return Some(RunPrediction { sample_at, location, step });
        }
        None
    }
}

/// Returns the distance between samples in blocks, or `None` for a short chain.
#[inline]
fn sample_distance(chain: &[u64]) -> Option<usize> {
    if chain.len() < CHAIN_BLOCKS_MIN { None } else { Some(chain.len() / SAMPLES) }
}
