//! Checks every result of a store against all calls in all its runs.
//!
//! The oracle does not depend on the code of the store. It sees the calls and their results, the deltas, the
//! index on disk and the disks. Where concurrent calls may take effect in either order, it accepts both.

mod block;
pub(crate) mod history;

use std::collections::BTreeMap;

use block::{BlockState, IntactReplica, NOW};
use hearth_proto::limits::DEADLINE_GRACE_MS;
use hearth_proto::{BlockDelta, Tier};
use history::{BrokenInvariant, PutHistory, violated};

use super::disk::medium::{DurableReplica, Medium};
use super::rng::Rng;
use super::workload::payload::{
    BlockName, NAMES, PAYLOAD_BYTES_MIN, PayloadVersion, identify, is_payload_of,
};
use super::workload::{Call, CallKind, CallResult, payload_len};
use crate::arena::Lease;
use crate::error::{GetError, PutError, ReserveError};
use crate::store::{GetOutcome, MissReason, PutOutcome, Store};
use crate::tiers::deltas::DeltaStatus;

#[derive(Default)]
pub(crate) struct Oracle {
    pub(crate) step: u64,
    pub(crate) history: PutHistory,
    blocks: Vec<BlockState>,
    deltas: Vec<BlockDelta>,
    /// Records that were found damaged or stale in this run.
    rejected: u64,
    pub(crate) now_us: u64,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    pub(crate) acknowledged: u64,
    pub(crate) durable: u64,
}

impl Oracle {
    pub(crate) fn new() -> Self {
        let absent = BlockState { absent_at: NOW, ..BlockState::default() };
        Self { step: 1, blocks: vec![absent; NAMES as usize], ..Self::default() }
    }

    /// A payload for a put; often one that the name had before.
    pub(crate) fn choose_version(&mut self, name: BlockName, rng: &mut Rng) -> (PayloadVersion, usize) {
        let known = match rng.below(10) {
            0..=3 => self.history.latest(name),
            4 | 5 => self.history.some_version(name, rng),
            _ => None,
        };
        match known {
            Some(known) => known,
            None => {
                let same = self.history.latest(name).filter(|_| rng.below(10) < 8);
                let len = same.map_or_else(|| payload_len(rng), |(_, len)| len);
                (self.history.new_version(), len)
            }
        }
    }

    /// New bytes for a name, with the length of its last payload.
    pub(crate) fn replace_version(&mut self, name: BlockName) -> (PayloadVersion, usize) {
        let len = self.history.latest(name).map_or(PAYLOAD_BYTES_MIN, |(_, len)| len);
        (self.history.new_version(), len)
    }

    pub(crate) fn began(&mut self, call: &Call) {
        match call.kind {
            CallKind::Put { version, len, .. } => self.history.put_began(call.name, version, len),
            CallKind::Remove => {
                let block = &mut self.blocks[call.name.0 as usize];
                block.removes += 1;
                block.pinned_until_us = 0;
            }
            _ => {}
        }
    }

    /// Handles a call that was dropped. It may have had its effect.
    pub(crate) fn abandoned(&mut self, call: &Call) {
        match call.kind {
            CallKind::Put { version, .. } => self.history.put_ended(call.name, version, self.step, true),
            CallKind::Remove => self.blocks[call.name.0 as usize].removes -= 1,
            _ => {}
        }
    }

    /// Applies the deltas of the store.
    pub(crate) fn apply_deltas(&mut self, store: &Store, medium: &Medium) -> Result<(), BrokenInvariant> {
        let mut deltas = std::mem::take(&mut self.deltas);
        deltas.clear();
        if store.take_deltas(usize::MAX, &mut deltas) == DeltaStatus::Overflowed {
            return violated("INV-PUBLISH", "the queue of deltas overflowed");
        }
        let mut lost_intact = Vec::new();
        let mut lost_others = false;
        let mut applied = Ok(());
        for delta in &deltas {
            match self.apply(delta) {
                Err(violated) => applied = Err(violated),
                Ok(Some(durable)) => lost_intact.push(durable),
                Ok(None) => lost_others |= delta.tier == Tier::Nvme && !delta.added,
            }
        }
        let published = deltas.iter().filter(|delta| delta.tier == Tier::Nvme && delta.added);
        let checked = published.map(|delta| self.check_published(BlockName::of(&delta.id), medium));
        applied = applied.and(checked.collect());
        self.deltas = deltas;
        applied?;
        if lost_others || !lost_intact.is_empty() {
            let stats = store.stats();
            let rejected = stats.corrupt_blocks + stats.stale_blocks;
            let newly = rejected > std::mem::replace(&mut self.rejected, rejected);
            let excused = lost_others || lost_intact.iter().any(|durable| medium.may_misread(durable));
            if rejected > 0 || medium.errors() > 0 {
                // Damage also ends the pin of a block, and the store does not report which block it was.
                self.blocks.iter_mut().for_each(|block| block.pinned_until_us = 0);
            }
            if newly && !excused {
                return violated("INV-ACK", format!("an intact record was found damaged: {lost_intact:?}"));
            }
        }
        let is_lost = |block: &BlockState| block.held_at != NOW && block.pinned_until_us > self.now_us;
        match self.blocks.iter().position(is_lost) {
            Some(name) => violated("INV-PIN", format!("name {name} is pinned, but no longer stored")),
            None => Ok(()),
        }
    }

    /// The deltas of the last step.
    pub(crate) fn deltas(&self) -> &[BlockDelta] {
        &self.deltas
    }

    /// Applies one delta. Returns the intact replica that it removed.
    fn apply(&mut self, delta: &BlockDelta) -> Result<Option<DurableReplica>, BrokenInvariant> {
        let name = BlockName::of(&delta.id);
        let block = &mut self.blocks[name.0 as usize];
        let held = match delta.tier {
            Tier::Host => &mut block.host,
            Tier::Nvme => &mut block.nvme,
            Tier::Gpu | Tier::Remote => return foreign_tier(delta),
        };
        if std::mem::replace(held, delta.added) == delta.added {
            return violated("INV-PUBLISH", format!("{name:?}: a delta changes nothing: {delta:?}"));
        }
        block.update_steps(self.step);
        match delta.tier {
            Tier::Nvme => Ok(block.intact.take().map(|intact| intact.durable)),
            Tier::Gpu | Tier::Host | Tier::Remote => Ok(None),
        }
    }

    /// Checks that a replica which was published in this step would survive every crash.
    fn check_published(&mut self, name: BlockName, medium: &Medium) -> Result<(), BrokenInvariant> {
        let block = &mut self.blocks[name.0 as usize];
        if !block.nvme {
            return Ok(());
        }
        match medium.durable(name.id()) {
            Ok(durable) => block.intact = durable.map(|durable| IntactReplica { durable, since: self.step }),
            Err(why) => return violated("INV-PUBLISH", format!("{name:?} was published on NVMe: {why}")),
        }
        Ok(())
    }

    /// Compares the sum of all deltas with the inventory of the store.
    pub(crate) fn compare(&self, store: &Store) -> Result<(), BrokenInvariant> {
        let mut held = vec![(false, false); self.blocks.len()];
        for delta in store.inventory() {
            let block = &mut held[BlockName::of(&delta.id).0 as usize];
            match delta.tier {
                Tier::Host => block.0 = true,
                Tier::Nvme => block.1 = true,
                Tier::Gpu | Tier::Remote => return foreign_tier(&delta),
            }
        }
        for (number, (block, held)) in self.blocks.iter().zip(&held).enumerate() {
            if (block.host, block.nvme) != *held {
                let (host, nvme) = (block.host, block.nvme);
                let detail = format!("name {number}: the deltas have {host} {nvme}, the inventory {held:?}");
                return violated("INV-PUBLISH", detail);
            }
        }
        let stats = store.stats();
        let counted =
            |tier: fn(&BlockState) -> bool| self.blocks.iter().filter(|block| tier(block)).count() as u64;
        let expected = (counted(|block| block.host), counted(|block| block.nvme));
        if (stats.host_blocks, stats.nvme_blocks) != expected {
            return violated("INV-LEAK", format!("{expected:?} blocks are stored, counted are {stats:?}"));
        }
        Ok(())
    }

    /// Checks a result, and returns its lease.
    pub(crate) fn check(
        &mut self,
        call: &Call,
        answer: CallResult,
        now_us: u64,
        medium: &Medium,
    ) -> Result<Option<Lease>, BrokenInvariant> {
        let pause_us = match call.kind {
            CallKind::Put { pause_us, .. } | CallKind::Reserve { pause_us, .. } => pause_us,
            _ => 0,
        };
        let late_us = call.deadline_us + pause_us + DEADLINE_GRACE_MS * 1_000;
        let bounded = !matches!(call.kind, CallKind::Flush | CallKind::Remove | CallKind::Close);
        if bounded && now_us > late_us {
            return violated("INV-DEADLINE", format!("{call:?} ended at {now_us} us"));
        }
        let early = now_us < call.deadline_us;
        match answer {
            CallResult::Put(result) => self.check_put(call, result, early, medium).map(|()| None),
            CallResult::NoSlot(error) => {
                if let CallKind::Put { version, .. } = call.kind {
                    self.history.put_ended(call.name, version, self.step, false);
                }
                match error {
                    ReserveError::Closed => Ok(None),
                    ReserveError::Deadline if !early => Ok(None),
                    error => violated("INV-DEADLINE", format!("{call:?} got no slot: {error}")),
                }
            }
            CallResult::Got(Ok(GetOutcome::Hit(lease))) | CallResult::GotHost(Some(lease)) => {
                self.check_hit(call, &lease)?;
                Ok(Some(lease))
            }
            CallResult::Got(Ok(GetOutcome::Miss(reason))) => self.check_miss(call, reason).map(|()| None),
            CallResult::GotHost(None) => Ok(None),
            CallResult::Got(Err(GetError::Deadline)) if early => {
                violated("INV-DEADLINE", format!("{call:?} gave up early"))
            }
            CallResult::Removed(held) => self.check_removed(call, held).map(|()| None),
            CallResult::Pinned(pinned) => {
                self.pinned(call, pinned);
                Ok(None)
            }
            CallResult::Got(Err(_)) | CallResult::Done => Ok(None),
        }
    }

    fn check_put(
        &mut self,
        call: &Call,
        result: Result<PutOutcome, PutError>,
        early: bool,
        medium: &Medium,
    ) -> Result<(), BrokenInvariant> {
        let CallKind::Put { version, durable, .. } = call.kind else {
            return violated("INV-BYTES", "a result of a put for another call");
        };
        let nothing_stored = match &result {
            Ok(outcome) => outcome.existed,
            Err(error) => matches!(error, PutError::Overloaded | PutError::Conflict { .. }),
        };
        self.history.put_ended(call.name, version, self.step, !nothing_stored);
        let block = &self.blocks[call.name.0 as usize];
        match result {
            Ok(outcome) => {
                self.acknowledged += 1;
                self.history.generation_is(outcome.generation, call.name, version)?;
                if block.held_at < call.began || durable && block.nvme_at < call.began {
                    return violated("INV-ACK", format!("{call:?} was acknowledged, but is not stored"));
                }
                if durable && block.nvme_at == NOW {
                    self.durable += 1;
                    if let Err(why) = medium.durable(call.name.id()) {
                        return violated("INV-ACK", format!("{call:?} was acknowledged as durable: {why}"));
                    }
                }
                Ok(())
            }
            Err(PutError::Conflict { .. }) if block.held_at < call.began => {
                violated("INV-BYTES", format!("{call:?} was refused, but no other bytes are stored"))
            }
            Err(PutError::UnknownDurability) if early => {
                violated("INV-DEADLINE", format!("{call:?} gave up early"))
            }
            Err(error @ (PutError::ChecksumMismatch { .. } | PutError::ForeignSlot | PutError::NoNvme)) => {
                violated("INV-BYTES", format!("{call:?} was refused: {error}"))
            }
            Err(_) => Ok(()),
        }
    }

    /// Checks the bytes of a hit. They must be those of a put under this name that may have stored them, that
    /// was not removed since, and that has this generation.
    fn check_hit(&mut self, call: &Call, lease: &Lease) -> Result<(), BrokenInvariant> {
        self.hits += 1;
        let Some((name, version)) = identify(lease).filter(|(name, _)| *name == call.name) else {
            return violated("INV-BYTES", format!("{call:?} got other bytes: {:?}", identify(lease)));
        };
        if !is_payload_of(lease, name, version) || lease.crc32() != crc32fast::hash(lease) {
            return violated("INV-BYTES", format!("{call:?} got bytes that differ from {version:?}"));
        }
        self.history.may_be_read(name, version, call.began)?;
        self.history.generation_is(lease.generation(), name, version)?;
        let block = &self.blocks[name.0 as usize];
        match block.intact {
            Some(IntactReplica { durable, since })
                if since < call.began && durable.generation != lease.generation() =>
            {
                violated(
                    "INV-FENCE",
                    format!("{call:?} got {:?}, but NVMe has {durable:?}", lease.generation()),
                )
            }
            _ => Ok(()),
        }
    }

    fn check_miss(&mut self, call: &Call, reason: MissReason) -> Result<(), BrokenInvariant> {
        self.misses += 1;
        match self.blocks[call.name.0 as usize].absent_at >= call.began {
            true => Ok(()),
            false => violated("INV-ACK", format!("{call:?} missed a stored block: {reason:?}")),
        }
    }

    /// Records a pin, unless another event may have ended it already.
    fn pinned(&mut self, call: &Call, pinned: bool) {
        let CallKind::Pin { duration_us } = call.kind else { return };
        let block = &mut self.blocks[call.name.0 as usize];
        if pinned && block.removes == 0 && block.absent_at < call.began {
            // The pin starts at the deadline at the latest, and replaces the end of an earlier one.
            block.pinned_until_us = call.deadline_us + duration_us;
        }
    }

    fn check_removed(&mut self, call: &Call, held: bool) -> Result<(), BrokenInvariant> {
        let block = &self.blocks[call.name.0 as usize];
        if block.absent_at < call.began {
            return violated("INV-REMOVE", format!("{call:?} did not remove the block"));
        }
        if held && block.held_at < call.began {
            return violated("INV-REMOVE", format!("{call:?} removed a block that was not stored"));
        }
        self.blocks[call.name.0 as usize].removes -= 1;
        self.history.removed(call.name, call.began, self.step);
        Ok(())
    }

    /// Compares the blocks of a newly opened store with those that must have survived.
    pub(crate) fn reopened(&mut self, store: &Store, medium: &Medium) -> Result<(), BrokenInvariant> {
        let step = self.step;
        let mut found = BTreeMap::new();
        for delta in store.inventory() {
            found.insert(BlockName::of(&delta.id), delta.tier);
        }
        self.rejected = 0;
        for (number, block) in self.blocks.iter_mut().enumerate() {
            let name = BlockName(number as u32);
            let intact = block.intact.filter(|_| block.nvme).map(|intact| intact.durable);
            let expected = intact.filter(|durable| !medium.may_misread(durable));
            block.pinned_until_us = 0;
            block.removes = 0;
            block.host = false;
            block.nvme = found.get(&name).is_some_and(|tier| *tier == Tier::Nvme);
            block.intact = None;
            block.update_steps(step);
            let Some(durable) = expected else { continue };
            if !block.nvme {
                return violated("INV-ACK", format!("{name:?} did not survive: {durable:?}"));
            }
            match medium.durable(name.id()) {
                // A failed write may have left the same record in another slot.
                Ok(Some(found)) if found.generation == durable.generation => {
                    block.intact = Some(IntactReplica { durable: found, since: step });
                }
                other => return violated("INV-ACK", format!("{name:?} {durable:?} is now {other:?}")),
            }
        }
        Ok(())
    }

    /// The last payload that was put under a name.
    pub(crate) fn latest(&self, name: BlockName) -> Option<(PayloadVersion, usize)> {
        self.history.latest(name)
    }

    /// The names that any tier holds.
    pub(crate) fn held(&self) -> Vec<BlockName> {
        let is_held = |name: &BlockName| self.blocks[name.0 as usize].held_at == NOW;
        (0..NAMES).map(BlockName).filter(is_held).collect()
    }
}

/// Returns the violation of a delta for a tier that a store does not have.
pub(crate) fn foreign_tier<T>(delta: &BlockDelta) -> Result<T, BrokenInvariant> {
    violated("INV-PUBLISH", format!("a delta names a tier that no store has: {delta:?}"))
}
