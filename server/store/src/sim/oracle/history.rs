//! The payloads that were put under each name, and which of them may still be read.

use std::collections::BTreeMap;

use hearth_proto::Generation;

use crate::sim::rng::Rng;
use crate::sim::workload::payload::{BlockName, Payload, PayloadVersion};

/// An invariant that was violated.
#[derive(Clone, Debug)]
pub(crate) struct BrokenInvariant {
    pub(crate) invariant: &'static str,
    pub(crate) detail: String,
}

/// Returns the error of a violated invariant.
pub(crate) fn violated<T>(invariant: &'static str, detail: impl Into<String>) -> Result<T, BrokenInvariant> {
    Err(BrokenInvariant { invariant, detail: detail.into() })
}

/// The puts and removals of all runs.
#[derive(Default)]
pub(crate) struct PutHistory {
    attempts: BTreeMap<(BlockName, PayloadVersion), PutAttempts>,
    /// The payload with which each generation was first observed.
    generations: BTreeMap<Generation, (BlockName, PayloadVersion)>,
    /// For each name, the completed removal that started last.
    last_removals: BTreeMap<BlockName, RemovalSteps>,
    last_version: u32,
}

/// The steps in which a removal started and completed.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RemovalSteps {
    began: u64,
    ended: u64,
}

/// What a completed put did with its payload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PutEffect {
    MaybeStored,
    NotStored,
}

/// All puts of one payload under one name.
#[derive(Default)]
struct PutAttempts {
    len: usize,
    /// The number of puts in flight.
    running: u32,
    /// True if a completed put may have stored the payload.
    stored: bool,
    /// The step in which the last such put completed.
    ended_at: u64,
}

impl PutHistory {
    /// Returns a payload version that no put has used yet.
    pub(crate) fn new_version(&mut self) -> PayloadVersion {
        self.last_version += 1;
        PayloadVersion(self.last_version)
    }

    /// The newest payload that was put under a name.
    pub(crate) fn latest(&self, name: BlockName) -> Option<Payload> {
        self.payloads(name).next_back()
    }

    /// A random payload that was put under a name.
    pub(crate) fn random_payload(&self, name: BlockName, rng: &mut Rng) -> Option<Payload> {
        let count = self.payloads(name).count();
        let chosen = rng.index(count.max(1));
        self.payloads(name).nth(chosen)
    }

    /// All payloads that were put under a name, oldest first.
    fn payloads(&self, name: BlockName) -> impl DoubleEndedIterator<Item = Payload> {
        let versions = (name, PayloadVersion(0))..=(name, PayloadVersion(u32::MAX));
        self.attempts.range(versions).map(|(&(_, version), attempts)| Payload { version, len: attempts.len })
    }

    /// Records the start of a put. While the put is in flight, a read may return its payload.
    pub(crate) fn put_began(&mut self, name: BlockName, version: PayloadVersion, len: usize) {
        let attempts = self.attempts.entry((name, version)).or_default();
        attempts.len = len;
        attempts.running += 1;
    }

    /// Records that a put completed in `step`. With `PutEffect::MaybeStored`, reads may return its payload until a later
    /// removal.
    pub(crate) fn put_ended(
        &mut self,
        name: BlockName,
        version: PayloadVersion,
        step: u64,
        effect: PutEffect,
    ) {
        let attempts = self.attempts.entry((name, version)).or_default();
        attempts.running -= 1;
        if effect == PutEffect::MaybeStored {
            attempts.stored = true;
            attempts.ended_at = step;
        }
    }

    /// Records a completed removal with its start and end steps. Only the removal that started last is kept for each name.
    pub(crate) fn removed(&mut self, name: BlockName, began: u64, ended: u64) {
        let last_removal = self.last_removals.entry(name).or_default();
        *last_removal = RemovalSteps { began, ended }.max(*last_removal);
    }

    /// Forgets removals that may not be durable, because the index refused changes before the crash.
    pub(crate) fn forget_removals(&mut self) {
        self.last_removals.clear();
    }

    /// Checks that a read that started in step `read_began` may return this block version. A put for the version must either
    /// be in flight or have possibly stored it. In the second case, no removal may have started after the last such put and
    /// completed before the read.
    pub(crate) fn check_readable(
        &self,
        name: BlockName,
        version: PayloadVersion,
        read_began: u64,
    ) -> Result<(), BrokenInvariant> {
        let Some(attempts) = self.attempts.get(&(name, version)) else {
            return violated("INV-BYTES", format!("{name:?} {version:?} was never put"));
        };
        if attempts.running > 0 {
            return Ok(());
        }
        if !attempts.stored {
            return violated("INV-BYTES", format!("{name:?} {version:?} was refused by every put"));
        }

        let Some(removal) = self.last_removals.get(&name) else { return Ok(()) };
        if attempts.ended_at < removal.began && removal.ended < read_began {
            let detail = format!(
                "{name:?} {version:?}, put until {}, came back: ({}, {})",
                attempts.ended_at, removal.began, removal.ended
            );
            return violated("INV-REMOVE", detail);
        }
        Ok(())
    }

    /// Checks that `generation` has never been observed with another name or payload version (INV-FENCE), and records it
    /// for later checks.
    pub(crate) fn check_generation(
        &mut self,
        generation: Generation,
        name: BlockName,
        version: PayloadVersion,
    ) -> Result<(), BrokenInvariant> {
        let observed = (name, version);
        let first = *self.generations.entry(generation).or_insert(observed);
        if first != observed {
            return violated("INV-FENCE", format!("{generation:?} is {first:?} and {observed:?}"));
        }
        Ok(())
    }
}
