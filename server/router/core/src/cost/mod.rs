//! Latency models for prefills, decode steps and transfers. The prefill and transfer models are learned from engine
//! measurements.

mod decode;
mod fit;
mod link;
mod prefill;
mod range;
#[cfg(test)]
pub(crate) mod tests;

pub use decode::DecodeSpeed;
pub use link::{LinkError, LinkId, LinkModel, LinkModels, LinkSpeed, PathId, TransferReport};
pub use prefill::{PrefillCurve, PrefillModel, PrefillReport, PrefillWork};
pub use range::RangeError;
pub(crate) use range::check_count;

/// Upper limit for the tokens of one prompt, and for the cached tokens that precede the computed ones.
pub(crate) const PLACEMENT_TOKENS_MAX: u32 = 1 << 22;
/// The longest duration that the cost model accepts.
pub(crate) const PLACEMENT_SECONDS_MAX: f64 = 3_600.0;
/// The shortest duration that a measurement may report.
pub(crate) const PLACEMENT_SECONDS_MIN: f64 = 1e-9;
/// The most sequences, or blocks of a worker's memory, that the cost model accepts.
pub(crate) const PLACEMENT_COUNT_MAX: u64 = 1 << 40;

const _: () = assert!(PLACEMENT_SECONDS_MIN < PLACEMENT_SECONDS_MAX);
