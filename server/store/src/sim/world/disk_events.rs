//! Simulated disk events.

use super::World;

impl World {
    /// Completes a random in-flight operation on any device, possibly with a fault, and traces it. At least one operation
    /// must be in flight.
    pub(crate) fn complete_any(&mut self) {
        self.completions += 1;
        // The index counts the operations of all devices, one device after the other.
        let mut index = self.rng.index(self.medium.in_flight());
        for device in &self.medium.devices {
            let count = device.in_flight();
            if index < count {
                let completion = device.complete(index, &mut self.rng, &self.faults);
                self.trace.event(self.time.now_us(), completion.name, &[completion.offset, completion.count]);
                return;
            }
            index -= count;
        }
    }

    /// Flips a random bit of a disk.
    pub(crate) fn flip_bit(&mut self) {
        let slab = self.rng.index(self.medium.disks.len());
        let disk_bytes = self.medium.disks[slab].lock().len_bytes();
        if disk_bytes == 0 {
            return;
        }

        let offset = self.rng.index(disk_bytes);
        let bit = self.rng.below(8) as u8;
        self.medium.disks[slab].lock().flip_bit(offset, bit);
        self.record_event("bit flip", &[slab as u64, offset as u64, u64::from(bit)]);
    }

    /// Limits a random disk to a random number of extents, as if other files had used or freed space. The disk cannot grow
    /// beyond that, but keeps its length.
    pub(crate) fn fill_disk(&mut self) {
        let slab = self.rng.index(self.medium.disks.len());
        let extents = self.rng.below(self.shape.disk_extents + 1);
        self.medium.disks[slab].lock().set_limit(self.shape.disk_bytes(extents));
        self.record_event("disk space", &[slab as u64, extents]);
    }
}
