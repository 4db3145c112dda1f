//! The crate `rocksdb`, with a quicker build of its C++ library. `build.rs` describes that build.

pub use rocksdb::*;
