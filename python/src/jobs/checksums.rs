//! Checksums of blocks in the caller's memory. A put computes them before it sends the first block, because the caller may
//! change that memory after a cancellation (INV-BYTES).

use futures::{StreamExt, stream};
use hearth_client::PutBlock;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

/// Bytes of blocks that another thread takes at a time. It then works several times longer than waking it takes.
const GROUP_BYTES: usize = 2 << 20;

/// Computes the checksums in parallel, and returns the blocks in their order. The async threads stay free for gets and timers.
///
/// *Cancel safety*: each thread finishes its current group of blocks.
pub(super) async fn add_checksums(blocks: Vec<PutBlock>) -> Vec<PutBlock> {
    let mut groups = Vec::new();
    let mut rest = Vec::new();
    let mut rest_bytes = 0;
    for block in blocks {
        rest_bytes += block.payload.len();
        rest.push(block);
        if rest_bytes >= GROUP_BYTES {
            groups.push(std::mem::take(&mut rest));
            rest_bytes = 0;
        }
    }

    let thread_count = Handle::current().metrics().num_workers();
    let tasks = stream::iter(groups).map(|group| spawn_blocking(move || with_checksums(group)));
    let mut results = tasks.buffered(thread_count);
    let mut finished = Vec::new();
    while let Some(group) = results.next().await {
        finished.extend(group.expect("a checksum does not panic, and the runtime never ends"));
    }
    finished.extend(with_checksums(rest));
    finished
}

fn with_checksums(mut blocks: Vec<PutBlock>) -> Vec<PutBlock> {
    for block in &mut blocks {
        block.crc32 = Some(crc32fast::hash(&block.payload));
    }
    blocks
}
