//! The oracle, which checks every store result against all calls in all its runs.
//!
//! The oracle does not depend on the store's code. It sees the calls and their results, the deltas, the on-disk index and the
//! disks. Where concurrent calls may take effect in either order, it accepts both.

mod block;
pub(crate) mod history;

use std::collections::BTreeMap;

use block::{BlockState, IntactReplica, NOW};
use hearth_proto::limits::DEADLINE_GRACE_MS;
use hearth_proto::{BlockDelta, Tier};
use history::{BrokenInvariant, PutEffect, PutHistory, violated};

use super::disk::medium::{DurableReplica, Medium};
use super::rng::Rng;
use super::workload::payload::{BlockName, NAMES, PAYLOAD_BYTES_MIN, Payload, identify, is_payload_of};
use super::workload::{Call, CallKind, CallResult, choose_payload_len};
use crate::arena::Lease;
use crate::error::{GetError, PutError, ReserveError};
use crate::store::{GetOutcome, MissReason, PutOutcome, Store};
use crate::tiers::deltas::DeltaStatus;

/// What the store must contain, according to everything that it has returned and published.
#[derive(Default)]
pub(crate) struct Oracle {
    /// The number of the current step, which orders all events.
    pub(crate) step: u64,
    pub(crate) history: PutHistory,
    /// The state of each name, by its number.
    blocks: Vec<BlockState>,
    /// The deltas of the last step.
    deltas: Vec<BlockDelta>,
    /// Records that were found damaged or stale in this run.
    rejected: u64,
    pub(crate) now_us: u64,
    pub(crate) hits: u64,
    pub(crate) misses: u64,
    /// Puts that were acknowledged.
    pub(crate) acknowledged: u64,
    /// Puts that were acknowledged as durable while NVMe held their block.
    pub(crate) durable: u64,
}

/// The replicas on NVMe that the deltas of one step have removed.
#[derive(Default)]
struct RemovedReplicas {
    /// Those that are known to have been intact.
    intact: Vec<DurableReplica>,
    /// True if there are others, which may have been damaged.
    has_uncertain: bool,
}

impl Oracle {
    pub(crate) fn new() -> Self {
        let absent = BlockState { absent_at: NOW, ..BlockState::default() };
        Self { step: 1, blocks: vec![absent; NAMES as usize], ..Self::default() }
    }

    /// Chooses the payload for a put of `name`. It is often one that the name had before, so that puts are repeated, and
    /// otherwise a new version.
    pub(crate) fn choose_payload(&mut self, name: BlockName, rng: &mut Rng) -> Payload {
        let earlier = match rng.below(10) {
            0..=3 => self.history.latest(name),
            4 | 5 => self.history.random_payload(name, rng),
            _ => None,
        };
        if let Some(payload) = earlier {
            return payload;
        }

        // Most new payloads have the length of the previous one.
        let len = match self.history.latest(name) {
            Some(latest) if rng.below(10) < 8 => latest.len,
            _ => choose_payload_len(rng),
        };
        Payload { version: self.history.new_version(), len }
    }

    /// Returns a new payload version for `name`, with the length of its last payload.
    pub(crate) fn replace_payload(&mut self, name: BlockName) -> Payload {
        let len = self.history.latest(name).map_or(PAYLOAD_BYTES_MIN, |latest| latest.len);
        Payload { version: self.history.new_version(), len }
    }

    /// Records that a call has started. From now on, a put's payload may be read, and a removal may release the block's pin.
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

    /// Records the end of a call whose result is not checked, such as one that its caller has dropped. A put may have
    /// stored its payload, and a removal is not required to have had an effect.
    pub(crate) fn abandoned(&mut self, call: &Call) {
        match call.kind {
            CallKind::Put { version, .. } => {
                self.history.put_ended(call.name, version, self.step, PutEffect::MaybeStored);
            }
            CallKind::Remove => self.blocks[call.name.0 as usize].removes -= 1,
            _ => {}
        }
    }

    /// Takes the deltas that the store has published since the last call, and applies them to the oracle's view of the
    /// tiers. Checks that new replicas on NVMe are durable, that no intact record was removed as damaged, and that pinned
    /// blocks are still stored.
    pub(crate) fn apply_deltas(&mut self, store: &Store, medium: &Medium) -> Result<(), BrokenInvariant> {
        let mut deltas = std::mem::take(&mut self.deltas);
        deltas.clear();
        if store.take_deltas(usize::MAX, &mut deltas) == DeltaStatus::Overflowed {
            return violated("INV-PUBLISH", "the queue of deltas overflowed");
        }

        let applied = self.apply_all(&deltas, medium);
        // The trace needs the deltas also after a violation.
        self.deltas = deltas;
        let removed = applied?;

        if removed.has_uncertain || !removed.intact.is_empty() {
            self.check_removed_replicas(&removed, store, medium)?;
        }
        self.check_pins()
    }

    /// Applies the deltas of one step, and checks that the replicas that they add on NVMe are durable. Returns the replicas
    /// that they remove from NVMe.
    fn apply_all(
        &mut self,
        deltas: &[BlockDelta],
        medium: &Medium,
    ) -> Result<RemovedReplicas, BrokenInvariant> {
        let mut removed = RemovedReplicas::default();
        let mut last_violation = None;
        for delta in deltas {
            if let Err(violation) = self.apply(delta, &mut removed) {
                last_violation = Some(violation);
            }
        }
        if let Some(violation) = last_violation {
            return Err(violation);
        }

        for delta in deltas {
            if delta.tier == Tier::Nvme && delta.added {
                self.check_published(BlockName::of(&delta.id), medium)?;
            }
        }
        Ok(removed)
    }

    /// Checks that the store has not removed an intact record as damaged (INV-ACK): if its corrupt or stale block count has
    /// grown, a fault must have been able to affect one of the `removed` replicas. After any damage or I/O error, also stops
    /// requiring pins.
    fn check_removed_replicas(
        &mut self,
        removed: &RemovedReplicas,
        store: &Store,
        medium: &Medium,
    ) -> Result<(), BrokenInvariant> {
        let stats = store.stats();
        let rejected = stats.corrupt_blocks + stats.stale_blocks;
        let has_new_rejections = rejected > self.rejected;
        self.rejected = rejected;

        if rejected > 0 || medium.errors() > 0 {
            // Damage also releases a block's pin, and the store does not report which block it was.
            for block in &mut self.blocks {
                block.pinned_until_us = 0;
            }
        }

        let may_be_damaged =
            removed.has_uncertain || removed.intact.iter().any(|replica| medium.may_misread(replica));
        if has_new_rejections && !may_be_damaged {
            return violated("INV-ACK", format!("an intact record was found damaged: {:?}", removed.intact));
        }
        Ok(())
    }

    /// Checks that every pinned block is still stored (INV-PIN).
    fn check_pins(&self) -> Result<(), BrokenInvariant> {
        for (number, block) in self.blocks.iter().enumerate() {
            let is_pinned = block.pinned_until_us > self.now_us;
            if is_pinned && block.held_at != NOW {
                return violated("INV-PIN", format!("name {number} is pinned, but no longer stored"));
            }
        }
        Ok(())
    }

    /// The deltas of the last step.
    pub(crate) fn deltas(&self) -> &[BlockDelta] {
        &self.deltas
    }

    /// Applies one delta to the state of its block, and fails if it changes nothing. If the delta removes a replica from
    /// NVMe, adds that replica to `removed`.
    fn apply(&mut self, delta: &BlockDelta, removed: &mut RemovedReplicas) -> Result<(), BrokenInvariant> {
        let name = BlockName::of(&delta.id);
        let block = &mut self.blocks[name.0 as usize];
        let is_held = match delta.tier {
            Tier::Host => &mut block.host,
            Tier::Nvme => &mut block.nvme,
            Tier::Gpu | Tier::Remote => return foreign_tier(delta),
        };
        if *is_held == delta.added {
            return violated("INV-PUBLISH", format!("{name:?}: a delta changes nothing: {delta:?}"));
        }
        *is_held = delta.added;
        block.update_steps(self.step);

        if delta.tier == Tier::Nvme {
            match block.intact.take() {
                Some(intact) => removed.intact.push(intact.durable),
                None if delta.added => {}
                None => removed.has_uncertain = true,
            }
        }
        Ok(())
    }

    /// Checks that the replica of `name` that the store has published on NVMe in this step would survive every crash.
    /// Remembers the replica as intact, unless a silent fault may have damaged it.
    fn check_published(&mut self, name: BlockName, medium: &Medium) -> Result<(), BrokenInvariant> {
        let block = &mut self.blocks[name.0 as usize];
        // A later delta of this step may have removed the replica again.
        if !block.nvme {
            return Ok(());
        }
        match medium.durable(name.id()) {
            Ok(durable) => block.intact = durable.map(|durable| IntactReplica { durable, since: self.step }),
            Err(why) => return violated("INV-PUBLISH", format!("{name:?} was published on NVMe: {why}")),
        }
        Ok(())
    }

    /// Checks that the store's inventory and its counts of blocks agree with the state that follows from all its deltas.
    pub(crate) fn compare(&self, store: &Store) -> Result<(), BrokenInvariant> {
        let mut host_inventory = [false; NAMES as usize];
        let mut nvme_inventory = [false; NAMES as usize];
        for delta in store.inventory() {
            let number = BlockName::of(&delta.id).0 as usize;
            match delta.tier {
                Tier::Host => host_inventory[number] = true,
                Tier::Nvme => nvme_inventory[number] = true,
                Tier::Gpu | Tier::Remote => return foreign_tier(&delta),
            }
        }

        for (number, block) in self.blocks.iter().enumerate() {
            let is_on_host = host_inventory[number];
            let is_on_nvme = nvme_inventory[number];
            if block.host != is_on_host || block.nvme != is_on_nvme {
                let detail = format!(
                    "name {number}: the deltas have {} {}, the inventory ({is_on_host}, {is_on_nvme})",
                    block.host, block.nvme
                );
                return violated("INV-PUBLISH", detail);
            }
        }

        let stats = store.stats();
        let host_blocks = self.blocks.iter().filter(|block| block.host).count() as u64;
        let nvme_blocks = self.blocks.iter().filter(|block| block.nvme).count() as u64;
        if stats.host_blocks != host_blocks || stats.nvme_blocks != nvme_blocks {
            let detail = format!("({host_blocks}, {nvme_blocks}) blocks are stored, counted are {stats:?}");
            return violated("INV-LEAK", detail);
        }
        Ok(())
    }

    /// Checks the result of a call that completed at `now_us`, and records its effect. Returns a hit's lease, so that the
    /// caller can hold it for a while.
    pub(crate) fn check(
        &mut self,
        call: &Call,
        result: CallResult,
        now_us: u64,
        medium: &Medium,
    ) -> Result<Option<Lease>, BrokenInvariant> {
        check_in_time(call, now_us)?;

        match result {
            CallResult::Got(Ok(GetOutcome::Hit(lease))) | CallResult::GotHost(Some(lease)) => {
                self.check_hit(call, &lease)?;
                return Ok(Some(lease));
            }
            CallResult::Got(Ok(GetOutcome::Miss(reason))) => self.check_miss(call, reason)?,
            CallResult::Got(Err(GetError::Deadline)) if now_us < call.deadline_us => {
                return violated("INV-DEADLINE", format!("{call:?} gave up early"));
            }
            CallResult::Put(result) => self.check_put(call, result, now_us, medium)?,
            CallResult::NoSlot(error) => self.check_no_slot(call, error, now_us)?,
            CallResult::Removed(was_stored) => self.check_removed(call, was_stored)?,
            CallResult::Pinned(true) => self.record_pin(call),
            CallResult::Pinned(false)
            | CallResult::GotHost(None)
            | CallResult::Got(Err(_))
            | CallResult::Done => {}
        }
        Ok(None)
    }

    /// Checks that a reservation has failed only because the store is closed or the deadline has passed. Records that a put
    /// without a slot has stored nothing.
    fn check_no_slot(
        &mut self,
        call: &Call,
        error: ReserveError,
        now_us: u64,
    ) -> Result<(), BrokenInvariant> {
        if let CallKind::Put { version, .. } = call.kind {
            self.history.put_ended(call.name, version, self.step, PutEffect::NotStored);
        }
        match error {
            ReserveError::Closed => Ok(()),
            ReserveError::Deadline if now_us >= call.deadline_us => Ok(()),
            error => violated("INV-DEADLINE", format!("{call:?} got no slot: {error}")),
        }
    }

    /// Records a put's completion, and checks that an acknowledged block is stored and that a refusal has a cause.
    fn check_put(
        &mut self,
        call: &Call,
        result: Result<PutOutcome, PutError>,
        now_us: u64,
        medium: &Medium,
    ) -> Result<(), BrokenInvariant> {
        let CallKind::Put { version, durable, .. } = call.kind else {
            return violated("INV-BYTES", "a result of a put for another call");
        };
        let effect = match &result {
            Ok(outcome) if outcome.existed => PutEffect::NotStored,
            Err(PutError::Overloaded | PutError::Conflict { .. }) => PutEffect::NotStored,
            _ => PutEffect::MaybeStored,
        };
        self.history.put_ended(call.name, version, self.step, effect);

        // The block may be gone again when the call completes, but a tier must have held it at some time during the call.
        let block = &self.blocks[call.name.0 as usize];
        let was_held = block.held_at >= call.began;
        let was_on_nvme = block.nvme_at >= call.began;
        match result {
            Ok(outcome) => {
                self.acknowledged += 1;
                self.history.check_generation(outcome.generation, call.name, version)?;
                if !was_held || (durable && !was_on_nvme) {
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
            Err(PutError::Conflict { .. }) if !was_held => {
                violated("INV-BYTES", format!("{call:?} was refused, but no other bytes are stored"))
            }
            Err(PutError::UnknownDurability) if now_us < call.deadline_us => {
                violated("INV-DEADLINE", format!("{call:?} gave up early"))
            }
            Err(error @ (PutError::ChecksumMismatch { .. } | PutError::ForeignSlot | PutError::NoNvme)) => {
                violated("INV-BYTES", format!("{call:?} was refused: {error}"))
            }
            Err(_) => Ok(()),
        }
    }

    /// Checks a hit's bytes. They must be the payload of a put under the requested name. That put must have possibly stored
    /// them, no removal may have followed it, and the lease must have its generation.
    fn check_hit(&mut self, call: &Call, lease: &Lease) -> Result<(), BrokenInvariant> {
        self.hits += 1;
        let Some((name, version)) = identify(lease).filter(|(name, _)| *name == call.name) else {
            return violated("INV-BYTES", format!("{call:?} got other bytes: {:?}", identify(lease)));
        };
        if !is_payload_of(lease, name, version) || lease.crc32() != crc32fast::hash(lease) {
            return violated("INV-BYTES", format!("{call:?} got bytes that differ from {version:?}"));
        }

        self.history.check_readable(name, version, call.began)?;
        self.history.check_generation(lease.generation(), name, version)?;

        // A replica that NVMe has held throughout the call determines the generation.
        if let Some(IntactReplica { durable, since }) = self.blocks[name.0 as usize].intact
            && since < call.began
            && durable.generation != lease.generation()
        {
            let detail = format!("{call:?} got {:?}, but NVMe has {durable:?}", lease.generation());
            return violated("INV-FENCE", detail);
        }
        Ok(())
    }

    /// Checks that the block was absent at some time during a get that missed it.
    fn check_miss(&mut self, call: &Call, reason: MissReason) -> Result<(), BrokenInvariant> {
        self.misses += 1;
        let was_absent = self.blocks[call.name.0 as usize].absent_at >= call.began;
        if !was_absent {
            return violated("INV-ACK", format!("{call:?} missed a stored block: {reason:?}"));
        }
        Ok(())
    }

    /// Records a granted pin, so that the block must stay until the pin ends. Ignores the pin if it may have been released
    /// already: the block was absent at some time during the call, or a removal is in flight.
    fn record_pin(&mut self, call: &Call) {
        let CallKind::Pin { duration_us } = call.kind else { return };
        let block = &mut self.blocks[call.name.0 as usize];
        let was_held_throughout = block.absent_at < call.began;
        if was_held_throughout && block.removes == 0 {
            // The deadline of this call is its start, so the pin lasts at least this long. It replaces an earlier pin.
            block.pinned_until_us = call.deadline_us + duration_us;
        }
    }

    /// Checks the result of a removal, and records it. The block must have been absent at some time during the call. If the
    /// store reports that it `was_stored`, it must also have been held at some time.
    fn check_removed(&mut self, call: &Call, was_stored: bool) -> Result<(), BrokenInvariant> {
        let block = &mut self.blocks[call.name.0 as usize];
        if block.absent_at < call.began {
            return violated("INV-REMOVE", format!("{call:?} did not remove the block"));
        }
        if was_stored && block.held_at < call.began {
            return violated("INV-REMOVE", format!("{call:?} removed a block that was not stored"));
        }

        block.removes -= 1;
        self.history.removed(call.name, call.began, self.step);
        Ok(())
    }

    /// Resets the oracle's view to the inventory of a newly opened store, which has no pins and no blocks in host memory.
    /// Checks that every replica that was intact on NVMe has survived with its generation (INV-ACK).
    pub(crate) fn reopened(&mut self, store: &Store, medium: &Medium) -> Result<(), BrokenInvariant> {
        let mut inventory = BTreeMap::new();
        for delta in store.inventory() {
            inventory.insert(BlockName::of(&delta.id), delta.tier);
        }
        self.rejected = 0;

        for (number, block) in self.blocks.iter_mut().enumerate() {
            let name = BlockName(number as u32);
            let intact_before = if block.nvme { block.intact } else { None };

            block.pinned_until_us = 0;
            block.removes = 0;
            block.host = false;
            block.nvme = inventory.get(&name) == Some(&Tier::Nvme);
            block.intact = None;
            block.update_steps(self.step);

            // Only a replica that was intact, and that no fault has touched since, must have survived.
            let Some(IntactReplica { durable, .. }) = intact_before else { continue };
            if medium.may_misread(&durable) {
                continue;
            }
            if !block.nvme {
                return violated("INV-ACK", format!("{name:?} did not survive: {durable:?}"));
            }
            match medium.durable(name.id()) {
                // A failed write may have left the same record in another slot.
                Ok(Some(recovered)) if recovered.generation == durable.generation => {
                    block.intact = Some(IntactReplica { durable: recovered, since: self.step });
                }
                other => return violated("INV-ACK", format!("{name:?} {durable:?} is now {other:?}")),
            }
        }
        Ok(())
    }

    /// The names that any tier holds.
    pub(crate) fn stored_names(&self) -> Vec<BlockName> {
        (0..NAMES).map(BlockName).filter(|name| self.blocks[name.0 as usize].held_at == NOW).collect()
    }
}

/// Checks that a call completed by its deadline, excluding its caller's pause (INV-DEADLINE).
fn check_in_time(call: &Call, now_us: u64) -> Result<(), BrokenInvariant> {
    let pause_us = match call.kind {
        // These calls have no deadline.
        CallKind::Flush | CallKind::Remove | CallKind::Close => return Ok(()),
        CallKind::Put { pause_us, .. } | CallKind::Reserve { pause_us, .. } => pause_us,
        CallKind::Get(_) | CallKind::GetHost | CallKind::Pin { .. } => 0,
    };
    let latest_end_us = call.deadline_us + pause_us + DEADLINE_GRACE_MS * 1_000;
    if now_us > latest_end_us {
        return violated("INV-DEADLINE", format!("{call:?} ended at {now_us} us"));
    }
    Ok(())
}

/// Returns the violation of a delta for a tier that a store does not have.
pub(crate) fn foreign_tier<T>(delta: &BlockDelta) -> Result<T, BrokenInvariant> {
    violated("INV-PUBLISH", format!("a delta names a tier that no store has: {delta:?}"))
}
