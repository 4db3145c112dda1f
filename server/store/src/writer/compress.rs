//! Record compression for blocks that are written to NVMe.

use std::sync::Arc;

use hearth_proto::limits::SECTOR_BYTES;

use crate::arena::HostBlock;
use crate::arena::space::record_sectors;
use crate::nvme::format::codec::{Codec, Compression, Lz4Encoder};
use crate::nvme::format::{FOOTER_BYTES, Footer};
use crate::tiers::{Core, NvmeTier};

/// Compresses a block into a second slot of the arena, for which other blocks may be evicted, and returns that record.
/// Returns `None` if the block is to be written uncompressed: compression is off, it saves no sector, or no slot is
/// available without waiting.
pub(super) fn compress(
    encoder: &mut Lz4Encoder,
    core: &Core,
    nvme: &NvmeTier,
    block: &HostBlock,
) -> Option<Arc<HostBlock>> {
    if nvme.compression == Compression::Off {
        return None;
    }

    let payload = block.slot().payload();
    // The compressed record has to be shorter by at least one sector.
    let sectors_max = record_sectors(payload.len()) - 1;
    let stored_len_max = (sectors_max as usize * SECTOR_BYTES).checked_sub(FOOTER_BYTES)?;
    let stored = encoder.encode(payload, stored_len_max)?;

    let raw_footer = Footer::decode(block.slot().record().last_chunk()?).ok()?;
    let mut slot = core.try_reserve(stored.len())?;
    let stored_len = u32::try_from(stored.len()).ok()?;
    slot.store(stored, &Footer { codec: Codec::Lz4, stored_len, ..raw_footer });

    let record = HostBlock::new(slot.into_slot(), block.generation(), block.crc32());
    Some(Arc::new(record))
}
