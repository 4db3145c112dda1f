//! A block source without bytes, which reports the changes of a growing store at a given rate.

use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::time::{Duration, Instant};

use hearth_cluster::{BlockSource, DeltaStatus};
use hearth_proto::{BlockDelta, BlockId, BlockKey, NamespaceId, Tier};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Interval at which a source with a rate checks for due blocks, because no notification announces them.
const RATE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Reported length of each block.
const PAYLOAD_BYTES: u32 = 1 << 20;
/// Number of the first probe, above the numbers of all other blocks.
const FIRST_PROBE: u64 = 1 << 48;

/// Returns the key of block `number` of a node.
pub(crate) fn block_key(node: u64, number: u64) -> BlockKey {
    let mut state = (node << 56) ^ number;
    let mut key = [0; 32];
    for word in key.chunks_exact_mut(8) {
        // SplitMix64, because keys must be distributed like digests.
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        word.copy_from_slice(&(mixed ^ (mixed >> 31)).to_le_bytes());
    }
    BlockKey(key)
}

/// The blocks that one node reports: its numbered blocks, and probes. A probe is a single block whose latency is measured.
#[derive(Debug)]
pub(crate) struct NumberedBlockSource {
    node: u64,
    turn_blocks: u64,
    state: Mutex<SourceState>,
    changed: Notify,
}

#[derive(Debug)]
struct SourceState {
    /// Number of blocks that were reported.
    taken_blocks: u64,
    /// Number of blocks that were added.
    added_blocks: u64,
    /// Number of probes that were added.
    added_probes: u64,
    /// Number of probes that were reported.
    taken_probes: u64,
    add_rate: Option<AddRate>,
}

/// Rate at which blocks are added.
#[derive(Clone, Copy, Debug)]
struct AddRate {
    started: Instant,
    blocks_per_s: f64,
    /// Number of added blocks at the start.
    start_blocks: u64,
    /// Number of added blocks at which the rate ends.
    end_blocks: u64,
}

impl NumberedBlockSource {
    /// Creates an empty source for the node with the id `node`.
    ///
    /// The reported length of the blocks changes after every `turn_blocks` blocks. That ends a run of blocks in the
    /// directory, as a turn of another session would in a real cluster.
    pub(crate) fn new(node: u64, turn_blocks: u64) -> Self {
        let state = SourceState {
            taken_blocks: 0,
            added_blocks: 0,
            added_probes: 0,
            taken_probes: 0,
            add_rate: None,
        };
        Self { node, turn_blocks, state: Mutex::new(state), changed: Notify::new() }
    }

    /// Sets the number of blocks of a new source to `count`, and treats them as already reported. A restarted node begins
    /// in this state, with the blocks that it had before.
    pub(crate) fn add_reported(&self, count: u64) {
        let mut state = self.state.lock();
        state.added_blocks = count;
        state.taken_blocks = count;
    }

    /// Adds `count` blocks at once, and wakes the task that reports them to the directory.
    pub(crate) fn add_blocks(&self, count: u64) {
        self.state.lock().added_blocks += count;
        self.changed.notify_one();
    }

    /// Starts to add `count` blocks at `blocks_per_s`, and returns at once. [`Self::has_pending`] is true until all of
    /// them have been added and taken for a report.
    pub(crate) fn add_blocks_at_rate(&self, blocks_per_s: f64, count: u64) {
        let mut state = self.state.lock();
        let start_blocks = state.added_blocks;
        let end_blocks = start_blocks + count;
        state.add_rate = Some(AddRate { started: Instant::now(), blocks_per_s, start_blocks, end_blocks });
        drop(state);
        self.changed.notify_one();
    }

    /// Returns whether any numbered block still has to be added, or to be taken for a report. Probes do not count.
    pub(crate) fn has_pending(&self) -> bool {
        let state = self.state.lock();
        state.add_rate.is_some() || state.taken_blocks < state.added_blocks
    }

    /// Adds a probe, which is reported ahead of all waiting blocks. Returns its key, with which the caller can watch for
    /// it in the directory.
    pub(crate) fn add_probe(&self) -> BlockKey {
        let mut state = self.state.lock();
        let key = block_key(self.node, FIRST_PROBE + state.added_probes);
        state.added_probes += 1;
        drop(state);
        self.changed.notify_one();
        key
    }

    /// Returns the change that reports block `number`.
    fn delta(&self, number: u64) -> BlockDelta {
        let id = BlockId { namespace: NamespaceId::DEFAULT, key: block_key(self.node, number) };
        let turn = number / self.turn_blocks;
        // The length alternates from turn to turn, because a change of the length ends a run of blocks in the directory.
        let payload_len = PAYLOAD_BYTES + (turn % 2) as u32;
        BlockDelta { id, tier: Tier::Nvme, added: true, payload_len }
    }
}

impl SourceState {
    /// Advances `added_blocks` to the number that the running rate has reached by now, and ends the rate at its last
    /// block. Does nothing if no rate is running.
    fn add_due_blocks(&mut self) {
        let Some(rate) = self.add_rate else { return };
        let due_blocks = (rate.started.elapsed().as_secs_f64() * rate.blocks_per_s) as u64;
        self.added_blocks = (rate.start_blocks + due_blocks).min(rate.end_blocks);
        if self.added_blocks == rate.end_blocks {
            self.add_rate = None;
        }
    }
}

impl BlockSource for NumberedBlockSource {
    fn for_each_replica(&self, visit: &mut dyn FnMut(BlockDelta) -> ControlFlow<()>) -> ControlFlow<()> {
        let state = self.state.lock();
        let blocks = 0..state.added_blocks;
        let probes = FIRST_PROBE..FIRST_PROBE + state.added_probes;
        // The lock is released first, because the visitor may take long.
        drop(state);

        for number in blocks.chain(probes) {
            visit(self.delta(number))?;
        }
        ControlFlow::Continue(())
    }

    fn take_deltas(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus {
        let mut state = self.state.lock();
        state.add_due_blocks();

        // All waiting probes come first, so that their latency does not include the queue of this source.
        let probes = FIRST_PROBE + state.taken_probes..FIRST_PROBE + state.added_probes;
        let probe_count = state.added_probes - state.taken_probes;
        state.taken_probes = state.added_probes;

        let blocks_end = state.added_blocks.min(state.taken_blocks + max as u64 - probe_count);
        let blocks = state.taken_blocks..blocks_end;
        state.taken_blocks = blocks_end;
        drop(state);

        out.extend(probes.chain(blocks).map(|number| self.delta(number)));
        if self.has_pending() { DeltaStatus::More } else { DeltaStatus::Complete }
    }

    // The directory of this benchmark has no memory limit.
    fn evict_lowest(&self, _: usize) {}

    fn ready<'a>(&'a self) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async {
            loop {
                let has_rate = {
                    let mut state = self.state.lock();
                    state.add_due_blocks();
                    if state.taken_blocks < state.added_blocks || state.taken_probes < state.added_probes {
                        return;
                    }
                    state.add_rate.is_some()
                };
                if has_rate {
                    // A probe ends the wait early.
                    let _ = tokio::time::timeout(RATE_POLL_INTERVAL, self.changed.notified()).await;
                } else {
                    self.changed.notified().await;
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_keys(source: &NumberedBlockSource, max: usize) -> Vec<BlockKey> {
        let mut deltas = Vec::new();
        source.take_deltas(max, &mut deltas);
        deltas.into_iter().map(|delta| delta.id.key).collect()
    }

    #[test]
    fn every_block_is_reported_once_and_probes_first() {
        let source = NumberedBlockSource::new(2, 1);
        source.add_blocks(5);
        assert_eq!(take_keys(&source, 3), [0, 1, 2].map(|number| block_key(2, number)));
        let probe = source.add_probe();
        assert_eq!(take_keys(&source, 2), [probe, block_key(2, 3)]);
        assert_eq!(take_keys(&source, 9), [block_key(2, 4)]);
        assert!(!source.has_pending() && take_keys(&source, 9).is_empty());
        let mut held = 0;
        let _ = source.for_each_replica(&mut |_| {
            held += 1;
            ControlFlow::Continue(())
        });
        assert_eq!(held, 6);
    }

    #[test]
    fn blocks_are_added_at_the_given_rate() {
        let source = NumberedBlockSource::new(1, 1);
        let began = Instant::now();
        source.add_blocks_at_rate(1_000.0, 20);
        let mut count = 0;
        while source.has_pending() {
            count += take_keys(&source, 100).len();
            std::thread::sleep(RATE_POLL_INTERVAL);
        }
        assert_eq!(count + take_keys(&source, 100).len(), 20);
        assert!(began.elapsed() >= Duration::from_millis(19));
    }
}
