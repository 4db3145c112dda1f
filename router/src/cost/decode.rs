//! Model for the duration of decoding steps.

use super::fit::LeastSquaresFit;
use super::range::{RangeError, check, check_count};
use super::{PLACEMENT_COUNT_MAX, PLACEMENT_SECONDS_MAX, PLACEMENT_SECONDS_MIN};

/// Window of the decode estimate: after this many newer steps, the weight of a measurement has dropped to about a
/// third.
const DECODE_WINDOW_REPORTS: u32 = 256;

const _: () = assert!(DECODE_WINDOW_REPORTS > 1);

/// The duration of one decoding step: `fixed + sequences * per sequence + blocks * per block` seconds.
///
/// Sequences and blocks are all that the worker decodes at the time. A step reads the weights once for all sequences,
/// and the cache of each sequence.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DecodeSpeed {
    fixed_s: f64,
    sequence_s: f64,
    block_s: f64,
}

/// A measured decoding step, or the average of several.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DecodeReport {
    /// Sequences in the batch.
    pub sequences: u64,
    /// Blocks that these sequences occupy.
    pub blocks: u64,
    /// Duration of one token for each sequence.
    pub seconds: f64,
}

/// A [`DecodeSpeed`] that is fitted to reports as they arrive, like a [`PrefillModel`](super::PrefillModel).
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DecodeModel {
    prior: DecodeSpeed,
    speed: DecodeSpeed,
    fit: LeastSquaresFit<3>,
}

impl DecodeSpeed {
    /// Assumption for an unknown worker: that of [`PrefillCurve::PRIOR`](super::PrefillCurve), with weights of 16 GB
    /// and blocks of 2 MiB in a memory of 3.3e12 bytes per second.
    pub const PRIOR: Self = Self { fixed_s: 5e-3, sequence_s: 4e-5, block_s: 6e-7 };

    /// Creates a speed from its coefficients.
    ///
    /// *Units*: seconds for each token; in addition seconds for each sequence, and for each occupied block.
    ///
    /// # Errors
    /// [`RangeError`] if a coefficient is not a number from zero to `PLACEMENT_SECONDS_MAX`; the caller corrects it.
    pub fn new(fixed_s: f64, sequence_s: f64, block_s: f64) -> Result<Self, RangeError> {
        let check = |what, given| check(what, given, 0.0, PLACEMENT_SECONDS_MAX);
        Ok(Self {
            fixed_s: check("seconds for each token", fixed_s)?,
            sequence_s: check("seconds for each token and sequence", sequence_s)?,
            block_s: check("seconds for each token and block", block_s)?,
        })
    }

    /// Returns the duration of one token. The numbers of sequences and blocks include the sequence of this token.
    ///
    /// *Units*: seconds.
    #[inline]
    pub fn token_s(&self, sequences: u64, blocks: u64) -> f64 {
        self.terms(sequences, blocks).iter().sum()
    }

    #[inline]
    fn terms(&self, sequences: u64, blocks: u64) -> [f64; 3] {
        [self.fixed_s, self.sequence_s * sequences as f64, self.block_s * blocks as f64]
    }
}

impl DecodeModel {
    /// Creates a model from a prior. A coefficient that is zero in the prior stays zero.
    pub fn new(prior: DecodeSpeed) -> Self {
        Self { prior, speed: prior, fit: LeastSquaresFit::new(DECODE_WINDOW_REPORTS) }
    }

    /// Learns from a measured step.
    ///
    /// # Errors
    /// [`RangeError`] if the report is impossible: no sequences, more than `PLACEMENT_COUNT_MAX` sequences or blocks,
    /// or a duration that is not a number, not positive, or above `PLACEMENT_SECONDS_MAX`. The report is counted and
    /// ignored. It indicates a defect of its sender.
    pub fn report(&mut self, report: DecodeReport) -> Result<(), RangeError> {
        let DecodeReport { sequences, blocks, seconds } = report;
        check_count("sequences of a step", sequences, 1, PLACEMENT_COUNT_MAX)?;
        check_count("blocks of a step", blocks, 0, PLACEMENT_COUNT_MAX)?;
        check("seconds of a step", seconds, PLACEMENT_SECONDS_MIN, PLACEMENT_SECONDS_MAX)?;
        let terms = self.prior.terms(sequences, blocks);
        let whole: f64 = terms.iter().sum();
        if whole <= 0.0 {
            // A prior without any duration cannot be scaled.
            return Ok(());
        }
        self.fit.learn(terms.map(|term| term / whole), seconds / whole);
        let [fixed, sequence, block] = self.fit.factors();
        self.speed = DecodeSpeed {
            fixed_s: self.prior.fixed_s * fixed,
            sequence_s: self.prior.sequence_s * sequence,
            block_s: self.prior.block_s * block,
        };
        Ok(())
    }

    /// Returns the current speed.
    pub const fn speed(&self) -> DecodeSpeed {
        self.speed
    }
}
