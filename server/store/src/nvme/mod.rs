//! The NVMe tier's on-disk parts: devices, formats, the volume that spans all slabs, and the record index.

pub(crate) mod damaged;
pub(crate) mod device;
pub(crate) mod disk_index;
pub(crate) mod drive;
pub(crate) mod format;
pub(crate) mod growth;
mod record;
pub(crate) mod slab_register;
pub(crate) mod volume;
