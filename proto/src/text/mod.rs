//! Text formats for values.

pub mod hex;
pub mod json;
