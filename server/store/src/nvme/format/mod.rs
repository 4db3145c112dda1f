//! The on-disk byte formats: superblocks, record footers and index entries.

pub(crate) mod codec;
mod entry;
mod footer;
mod superblock;

pub(crate) use entry::{BlockEntry, ExtentEntry, ExtentLocation, SavedUse};
pub(crate) use footer::{FOOTER_BYTES, Footer};
pub(crate) use superblock::{CreatedWith, StoreId, Superblock, SuperblockError};
