//! Tests with the encodings of all engines, malformed input, and messages in any order.

mod decode;
mod encode;
mod frame;
mod golden;
mod malformed;
mod simulation;
mod stream;

use super::*;
