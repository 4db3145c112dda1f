//! Text formats of values.

pub mod hex;
pub mod json;
