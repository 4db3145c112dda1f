//! The input is a footer, padded with zeros if it is shorter.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| hearth_store_fuzz::footer(bytes));
