//! Pins: blocks that every node protects from eviction until a deadline in replicated time. Their size is charged to
//! their namespace (INV-PIN).

use std::collections::BTreeMap;

use hearth_proto::{BlockId, BlockKey, NamespaceId, limits, planted_bug, v1};
use prost::Message;
use smallvec::SmallVec;
use v1::RefusalReason;

use crate::state::command::{pack_keys, unpack_keys};
use crate::state::expiry::ExpiryQueue;
use crate::state::outcome::{done, pinned, refused, share_exceeded};
use crate::state::record::{PinId, RecordError, RecordKey};
use crate::state::{BlockMap, NamespaceCounts};

/// Largest number of pins in a namespace.
pub(in crate::state) const PINS_MAX: usize = 4_096;
/// Maximum number of blocks in all pins, cluster-wide.
pub(in crate::state) const PINNED_BLOCKS_MAX: usize = 262_144;
/// Maximum TTL for a pin that is not renewed: 30 days. A pin that its owner forgets thus eventually frees its quota.
pub(in crate::state) const PIN_TTL_MS_MAX: u64 = 30 * 24 * 3_600_000;

const _: () = {
    assert!(limits::PIN_TTL_MS_MIN < PIN_TTL_MS_MAX, "some duration of a pin must be valid");
    assert!(limits::CHAIN_BLOCKS_MAX <= PINNED_BLOCKS_MAX, "the table must hold the blocks of one pin");
};

/// Blocks that are pinned together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pin {
    /// The keys of the pinned blocks, sorted and without duplicates.
    pub(crate) keys: Vec<BlockKey>,
    pub(crate) size_bytes: u64,
    pub(crate) expires_at_ms: u64,
}

/// Number and size of a namespace's pins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PinUsage {
    pub(crate) pins: usize,
    pub(crate) bytes: u64,
}

/// Every pin of the cluster.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    by_id: BTreeMap<(NamespaceId, PinId), Pin>,
    expiry_queue: ExpiryQueue<(NamespaceId, PinId)>,
    /// The totals of each namespace, derived from the pins.
    usage: BTreeMap<NamespaceId, PinUsage>,
    /// Pinned block count per namespace. A block counts once for each of its pins.
    block_counts: NamespaceCounts,
    /// The pins that contain each block.
    pins_by_block: BlockMap<SmallVec<[PinId; 1]>>,
    /// Blocks whose pins changed since the last call of `take_changed`.
    changed_blocks: Vec<BlockId>,
}

impl Pins {
    /// The pins of a namespace, by id.
    pub(crate) fn in_namespace(&self, namespace: NamespaceId) -> impl Iterator<Item = (&PinId, &Pin)> {
        let all = (namespace, PinId::default())..=(namespace, [u8::MAX; 16]);
        self.by_id.range(all).map(|((_, id), pin)| (id, pin))
    }

    /// Count and size of a namespace's pins.
    pub(crate) fn usage(&self, namespace: NamespaceId) -> PinUsage {
        self.usage.get(&namespace).copied().unwrap_or_default()
    }

    /// When the last pin of a block expires; `None` if the block is not pinned.
    pub(crate) fn pinned_until(&self, id: &BlockId) -> Option<u64> {
        let pin_ids = self.pins_by_block.get(id)?;
        let pins = pin_ids.iter().filter_map(|pin_id| self.by_id.get(&(id.namespace, *pin_id)));
        pins.map(|pin| pin.expires_at_ms).max()
    }

    /// Every pinned block.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &BlockId> {
        self.pins_by_block.keys()
    }

    /// When the next pin expires.
    pub(in crate::state) fn next_expiry_ms(&self) -> Option<u64> {
        self.expiry_queue.next_expiry_ms()
    }

    /// Returns the blocks whose pins have changed since the last call.
    pub(in crate::state) fn take_changed(&mut self) -> Vec<BlockId> {
        std::mem::take(&mut self.changed_blocks)
    }

    /// Removes the pins that have expired by `now_ms`.
    pub(super) fn expire(&mut self, now_ms: u64) {
        while let Some((namespace, id)) = self.expiry_queue.next_expired(now_ms) {
            self.remove(namespace, id);
        }
    }

    /// Creates a pin that expires `request.ttl_ms` after `now_ms`, or replaces the pin with the same id. A request
    /// without keys renews an existing pin, and keeps its blocks and its size.
    ///
    /// `spec` has the quota of the request's namespace. It is `None` if that namespace does not exist, and the request is
    /// then refused.
    pub(super) fn pin(
        &mut self,
        now_ms: u64,
        request: &v1::PinBlocks,
        spec: Option<&v1::NamespaceSpec>,
    ) -> v1::Outcome {
        let Ok(id) = PinId::try_from(&request.pin_id[..]) else { return malformed_pin() };
        let Some(mut keys) = unpack_keys(&request.keys) else { return malformed_pin() };
        if let Err(refusal) = check_ttl(request.ttl_ms) {
            return refusal;
        }
        let Some(spec) = spec else {
            let detail = format!("there is no namespace {}; create it first", request.namespace_id);
            return refused(RefusalReason::UnknownNamespace, detail);
        };

        let namespace = NamespaceId(request.namespace_id);
        let replaced = self.by_id.get(&(namespace, id));
        let mut size_bytes = request.size_bytes;
        if keys.is_empty() {
            let Some(renewed) = replaced else {
                let detail = "the pin does not exist or has expired; pin the blocks again";
                return refused(RefusalReason::UnknownPin, detail);
            };
            keys = renewed.keys.clone();
            size_bytes = renewed.size_bytes;
        } else if size_bytes == 0 {
            return refused(RefusalReason::Malformed, "the size of a pin must not be zero");
        }
        keys.sort_unstable();
        keys.dedup();

        let expires_at_ms = now_ms.saturating_add(request.ttl_ms);
        let pin = Pin { keys, size_bytes, expires_at_ms };
        if let Err(refusal) = self.check_limits(spec, &pin, replaced) {
            return refusal;
        }

        self.remove(namespace, id);
        self.changed_blocks.extend(pin.keys.iter().map(|key| BlockId { namespace, key: *key }));
        self.insert(namespace, id, pin);
        pinned(expires_at_ms, self.usage(namespace).bytes)
    }

    pub(super) fn unpin(&mut self, unpin: &v1::UnpinBlocks) -> v1::Outcome {
        let Ok(id) = PinId::try_from(&unpin.pin_id[..]) else {
            return refused(RefusalReason::Malformed, "the id of a pin is 16 bytes");
        };
        let namespace = NamespaceId(unpin.namespace_id);
        planted_bug!(UnpinIgnored => return done(self.by_id.contains_key(&(namespace, id))));
        let has_existed = self.remove(namespace, id);
        done(has_existed)
    }

    /// Refuses a pin that would exceed the namespace's pin quota, its pin count limit, or its share of all pinned blocks.
    /// `replaced` is the existing pin with the same id, which does not count against these limits.
    fn check_limits(
        &self,
        spec: &v1::NamespaceSpec,
        pin: &Pin,
        replaced: Option<&Pin>,
    ) -> Result<(), v1::Outcome> {
        let namespace = NamespaceId(spec.namespace_id);
        let usage = self.usage(namespace);

        let replaced_bytes = replaced.map_or(0, |replaced| replaced.size_bytes);
        let other_bytes = usage.bytes - replaced_bytes;
        planted_bug!(OtherPinsIgnored => let other_bytes = 0);
        let total_bytes = pin.size_bytes.checked_add(other_bytes);
        if total_bytes.is_none_or(|bytes| bytes > spec.pin_quota_bytes) {
            let detail = format!(
                "namespace {:?} may pin {} bytes, pins {other_bytes} and requests {} more; unpin blocks \
                 or raise its pin quota",
                spec.name, spec.pin_quota_bytes, pin.size_bytes
            );
            return Err(refused(RefusalReason::Quota, detail));
        }

        if replaced.is_none() && usage.pins >= PINS_MAX {
            let detail = format!("a namespace has at most {PINS_MAX} pins; unpin one");
            return Err(refused(RefusalReason::Limit, detail));
        }

        // A pin that does not grow is accepted even if its namespace is beyond its share by now.
        let replaced_blocks = replaced.map_or(0, |replaced| replaced.keys.len());
        let added_blocks = pin.keys.len().saturating_sub(replaced_blocks);
        if added_blocks > 0 && !self.block_counts.may_add(namespace, added_blocks, PINNED_BLOCKS_MAX) {
            return Err(share_exceeded("pinned blocks", "unpin some"));
        }
        Ok(())
    }

    /// Adds a pin to the table, the totals and the indexes.
    fn insert(&mut self, namespace: NamespaceId, id: PinId, pin: Pin) {
        debug_assert!(!self.by_id.contains_key(&(namespace, id)), "a pin is charged once (INV-PIN)");
        let usage = self.usage.entry(namespace).or_default();
        usage.pins += 1;
        usage.bytes += pin.size_bytes;
        self.block_counts.add(namespace, pin.keys.len());

        for key in &pin.keys {
            self.pins_by_block.entry(BlockId { namespace, key: *key }).or_default().push(id);
        }
        self.expiry_queue.insert(pin.expires_at_ms, (namespace, id));
        self.by_id.insert((namespace, id), pin);
    }

    /// Removes a pin, and records its blocks as changed. Returns false if there is no such pin.
    fn remove(&mut self, namespace: NamespaceId, id: PinId) -> bool {
        let Some(pin) = self.by_id.remove(&(namespace, id)) else { return false };
        self.expiry_queue.remove(pin.expires_at_ms, (namespace, id));
        self.block_counts.subtract(namespace, pin.keys.len());

        if let Some(usage) = self.usage.get_mut(&namespace) {
            usage.pins -= 1;
            usage.bytes -= pin.size_bytes;
            if usage.pins == 0 {
                self.usage.remove(&namespace);
            }
        }

        for key in &pin.keys {
            let block = BlockId { namespace, key: *key };
            if let Some(pin_ids) = self.pins_by_block.get_mut(&block) {
                pin_ids.retain(|other_id| *other_id != id);
                if pin_ids.is_empty() {
                    self.pins_by_block.remove(&block);
                }
            }
            self.changed_blocks.push(block);
        }
        true
    }

    /// Appends the record of a pin to `out`. Returns false if there is no such pin.
    pub(super) fn read_record(&self, namespace: NamespaceId, id: PinId, out: &mut Vec<u8>) -> bool {
        let Some(pin) = self.by_id.get(&(namespace, id)) else { return false };
        let record = v1::PinRecord {
            pin_id: id.to_vec().into(),
            namespace_id: namespace.0,
            keys: pack_keys(&pin.keys),
            size_bytes: pin.size_bytes,
            expires_at_ms: pin.expires_at_ms,
        };
        record.encode_raw(out);
        true
    }

    /// Restores a pin from the snapshot record that [`Self::read_record`] wrote. Refuses a record that is damaged or
    /// exists twice.
    pub(super) fn restore(
        &mut self,
        namespace: NamespaceId,
        id: PinId,
        value: &[u8],
    ) -> Result<(), RecordError> {
        let record =
            v1::PinRecord::decode(value).map_err(|_| RecordError("the record of a pin is unreadable"))?;

        const INVALID_BLOCKS: RecordError = RecordError("the record of a pin has invalid blocks");
        let keys = unpack_keys(&record.keys).ok_or(INVALID_BLOCKS)?;
        let is_sorted_and_unique = keys.is_sorted_by(|first, second| first < second);
        if keys.is_empty() || !is_sorted_and_unique {
            return Err(INVALID_BLOCKS);
        }

        let matches_key = record.namespace_id == namespace.0 && record.pin_id[..] == id;
        if !matches_key || self.by_id.contains_key(&(namespace, id)) {
            return Err(RecordError("a pin has another id than its key, or exists twice"));
        }

        let pin = Pin { keys, size_bytes: record.size_bytes, expires_at_ms: record.expires_at_ms };
        self.insert(namespace, id, pin);
        Ok(())
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        self.by_id.keys().map(|(namespace, id)| RecordKey::Pin(*namespace, *id))
    }
}

fn malformed_pin() -> v1::Outcome {
    let blocks_max = limits::CHAIN_BLOCKS_MAX;
    let detail = format!("a pin has an id of 16 bytes and names up to {blocks_max} blocks of 32 bytes each");
    refused(RefusalReason::Malformed, detail)
}

fn check_ttl(ttl_ms: u64) -> Result<(), v1::Outcome> {
    if !(limits::PIN_TTL_MS_MIN..=PIN_TTL_MS_MAX).contains(&ttl_ms) {
        let detail = format!(
            "a pin lasts {} to {PIN_TTL_MS_MAX} ms unless it is renewed, not {ttl_ms}",
            limits::PIN_TTL_MS_MIN
        );
        return Err(refused(RefusalReason::Malformed, detail));
    }
    Ok(())
}
