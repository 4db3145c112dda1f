//! The slabs of a store: failed drives, files of earlier builds, and erasure.

mod drives;
mod earlier_build;
mod erasure;
