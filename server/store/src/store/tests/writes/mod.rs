//! Tests of when and where blocks are written.

mod order;
mod slow_disk;
mod snapshots;
mod striping;
