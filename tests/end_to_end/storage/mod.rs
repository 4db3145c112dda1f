//! Tests of stored blocks: puts, announcements, replicas and full disks.

mod announcements;
mod blocks;
mod drives;
mod full_disk;
mod pool;
mod repeated_puts;
mod replicas;
