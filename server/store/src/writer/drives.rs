//! Takes a drive's extents out of service, and returns them to service.

use super::Writer;
use crate::tiers::NvmeTier;

impl Writer {
    /// Takes a failed drive's extents out of service and hides their replicas.
    pub(super) fn hide_drive(&mut self, nvme: &NvmeTier, slab: usize) {
        nvme.volume.set_online(slab, false);
        for extent in nvme.volume.extents_of(slab) {
            nvme.space.lock().mark_absent(extent);
            self.core.hide_extent(nvme, extent);
        }
    }

    /// Returns the extents of a drive to service. The first `intact_extents` keep their blocks. Extents that had failed
    /// return only if the drive `is_new`.
    pub(super) fn restore_drive(&mut self, nvme: &NvmeTier, slab: usize, intact_extents: u32, is_new: bool) {
        let extents = nvme.volume.extents_of(slab);
        for extent in extents.clone().skip(intact_extents as usize) {
            self.core.empty_extent(nvme, extent);
        }
        for extent in extents {
            let mut space = nvme.space.lock();
            if is_new && space.is_failed(extent) {
                space.reuse_failed(extent);
                self.next_batch.set_extent(nvme.volume.index_entry(extent, false));
            }
            if space.is_absent(extent) {
                space.put_in_service(extent);
            }
            drop(space);
            self.core.reveal_extent(nvme, extent);
        }
        // The drive may have extents that the index does not know, whose old blocks a scrub has to reach.
        for extent in nvme.volume.adopt_extents(slab) {
            self.next_batch.set_extent(nvme.add_extent(extent));
        }
        nvme.space.lock().mark_changed(nvme.volume.extents_of(slab));
        nvme.volume.set_online(slab, true);

        // The capacity may have been reduced while the drive was offline.
        if let Err(error) = self.core.apply_capacity() {
            tracing::warn!(%error, "a drive that has returned is larger than its configured size");
        }
    }
}
