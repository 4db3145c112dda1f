//! Range checks for input, so that the rest of the crate can rely on valid numbers.

use hearth_proto::{Classified, ErrorKind};

/// A number that is NaN or out of its range. The caller corrects it.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[error("{what} must be from {min} to {max}, got {given}")]
pub struct RangeError {
    /// The meaning of the number, with its unit.
    pub what: &'static str,
    /// The minimum.
    pub min: f64,
    /// The maximum.
    pub max: f64,
    /// The number found.
    pub given: f64,
}

impl Classified for RangeError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

/// Checks a number. NaN is outside every range.
pub(super) fn check(what: &'static str, given: f64, min: f64, max: f64) -> Result<f64, RangeError> {
    if (min..=max).contains(&given) { Ok(given) } else { Err(RangeError { what, min, max, given }) }
}

/// Checks a count. The error shows counts above 2^53 rounded; they are outside every range in use.
pub(crate) fn check_count(what: &'static str, given: u64, min: u64, max: u64) -> Result<(), RangeError> {
    if (min..=max).contains(&given) {
        Ok(())
    } else {
        Err(RangeError { what, min: min as f64, max: max as f64, given: given as f64 })
    }
}
