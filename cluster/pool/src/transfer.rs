//! The steps of one move, as its source performs them.
//!
//! *Invariants*: The source releases a block only after the target has acknowledged it on its last tier (INV-ACK) and the
//! directory lists it there, so every lookup finds a location. A move that fails at any step leaves the block on its
//! source, and at worst a surplus copy on the target. The source keeps no record of a move, so a crash needs no recovery.

use crate::planted_bugs::PlantedBug;

/// What became of a block on the source when it was to be released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseOutcome {
    /// The block is released.
    Released,
    /// The block was used or pinned during the move, and stays.
    Kept,
    /// The source no longer has the block.
    Missing,
}

/// The source of a move, with its connection to one target. Every call ends by a deadline.
#[allow(async_fn_in_trait, reason = "callers know the implementation, and thus whether its futures are Send")]
pub trait MoveSource {
    /// A block of the source.
    type Block: Clone;

    /// Offers blocks. Returns whether the target accepts each; `None` if it does not answer.
    async fn offer(&mut self, blocks: &[Self::Block]) -> Option<Vec<bool>>;

    /// Copies blocks. Returns for each whether the target had it before; `None` without an acknowledgement.
    async fn copy(&mut self, blocks: &[Self::Block]) -> Vec<Option<bool>>;

    /// Waits for the directory to list the blocks on the target. Returns whether it lists each.
    async fn await_listing(&mut self, blocks: &[Self::Block]) -> Vec<bool>;

    /// Removes a block from the source, unless it has changed since it was chosen.
    fn release(&mut self, block: &Self::Block) -> ReleaseOutcome;

    /// Whether a client has removed the block from the source.
    fn is_removed(&self, block: &Self::Block) -> bool;

    /// Ends the move on the target, which removes its copies of the `withdrawn` blocks.
    async fn finish(&mut self, withdrawn: &[Self::Block]);
}

/// Moves blocks to one target. Returns those that the source has released.
///
/// *Cancel safety*: no block is lost. The target's reservation expires.
pub async fn move_blocks<S: MoveSource>(source: &mut S, blocks: Vec<S::Block>) -> Vec<S::Block> {
    let is_accepted = source.offer(&blocks).await.unwrap_or_default();
    let accepted = select(blocks, is_accepted);
    if accepted.is_empty() {
        return Vec::new();
    }
    // A copy that the target had before may be a replica that the policy requires.
    let is_new = source.copy(&accepted).await.into_iter().map(|existed| match existed {
        Some(existed) => !existed || PlantedBug::ReplicasMerged.is_on(),
        None => PlantedBug::ReleasedWithoutAck.is_on(),
    });
    let copied = select(accepted.clone(), is_new);
    let is_listed = match PlantedBug::ReleasedBeforeListed.is_on() {
        true => vec![true; copied.len()],
        false => source.await_listing(&copied).await,
    };
    let (mut released, mut withdrawn) = (Vec::new(), Vec::new());
    for block in select(copied, is_listed) {
        match source.release(&block) {
            ReleaseOutcome::Released => released.push(block),
            // The copy has an outdated rank, or outdated bytes if a client has replaced the block.
            ReleaseOutcome::Kept => withdrawn.push(block),
            ReleaseOutcome::Missing if PlantedBug::LastCopyWithdrawn.is_on() => withdrawn.push(block),
            ReleaseOutcome::Missing => {}
        }
    }
    // The client did not know of the copy, which may exist even without an acknowledgement.
    let is_removed = |block: &S::Block| source.is_removed(block) && !PlantedBug::RemovedBlockKept.is_on();
    withdrawn.extend(accepted.into_iter().filter(is_removed));
    source.finish(&withdrawn).await;
    released
}

fn select<B>(blocks: Vec<B>, is_selected: impl IntoIterator<Item = bool>) -> Vec<B> {
    blocks
        .into_iter()
        .zip(is_selected)
        .filter_map(|(block, is_selected)| is_selected.then_some(block))
        .collect()
}
