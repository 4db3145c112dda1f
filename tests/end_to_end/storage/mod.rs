//! Tests of stored blocks: puts, announcements, replicas, full caches, full disks and the write budget.

mod announcements;
mod blocks;
mod drives;
mod full_cache;
mod full_disk;
mod hit_rates;
mod pool;
mod repeated_puts;
mod replicas;
mod small_nodes;
mod write_budget;
