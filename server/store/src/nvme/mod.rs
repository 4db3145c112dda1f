//! The NVMe tier on disk: devices, formats, the volume of all slabs, and the index of the records.

pub(crate) mod damaged;
pub(crate) mod device;
pub(crate) mod disk_index;
pub(crate) mod drive;
pub(crate) mod format;
pub(crate) mod growth;
mod record;
pub(crate) mod slab_register;
pub(crate) mod volume;
