//! Tests of stored blocks: puts, announcements, replicas, encryption and full disks.

mod announcements;
mod blocks;
mod drives;
mod encryption;
mod full_disk;
mod pool;
mod repeated_puts;
mod replicas;
