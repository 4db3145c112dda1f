//! The formats on disk, byte by byte: superblocks, footers of records, and entries of the index.

pub(crate) mod codec;
mod entry;
mod footer;
mod superblock;

pub(crate) use entry::{BlockEntry, ExtentEntry, ExtentLocation, SavedUse};
pub(crate) use footer::{FOOTER_BYTES, Footer};
pub(crate) use superblock::{CreatedWith, StoreId, Superblock, SuperblockError};
