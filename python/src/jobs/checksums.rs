//! Checksums of blocks in the caller's memory. A put computes them before it sends the first block, because the caller may
//! change that memory after a cancellation (INV-BYTES).

use hearth_client::PutBlock;
use tokio::task::JoinSet;

/// Bytes of blocks from which a task is started. It then runs several times longer than waking its thread takes.
const TASK_BYTES: usize = 2 << 20;

/// Computes the checksums on all threads of the runtime, and returns the blocks in their order.
///
/// *Cancel safety*: tasks that have not started are dropped.
pub(super) async fn add_checksums(blocks: Vec<PutBlock>) -> Vec<PutBlock> {
    let mut tasks = JoinSet::new();
    let mut group = Vec::new();
    let mut group_bytes = 0;
    for block in blocks {
        group_bytes += block.payload.len();
        group.push(block);
        if group_bytes >= TASK_BYTES {
            let full_group = std::mem::take(&mut group);
            tasks.spawn(async move { with_checksums(full_group) });
            group_bytes = 0;
        }
    }

    let mut finished = with_checksums(group);
    finished.extend(tasks.join_all().await.into_iter().flatten());
    finished.sort_by_key(|block| block.index);
    finished
}

fn with_checksums(mut blocks: Vec<PutBlock>) -> Vec<PutBlock> {
    for block in &mut blocks {
        block.crc32 = Some(crc32fast::hash(&block.payload));
    }
    blocks
}
