//! The `rocksdb` crate, with a faster build for its C++ library. `build.rs` describes that build.

pub use rocksdb::*;
