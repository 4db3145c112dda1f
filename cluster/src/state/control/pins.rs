//! Pins: blocks that every node protects from eviction until a deadline in replicated time. Their size is charged to
//! their namespace (INV-PIN).

use std::collections::BTreeMap;

use hearth_proto::{BlockId, BlockKey, NamespaceId, limits, v1};
use prost::Message;
use smallvec::SmallVec;
use v1::RefusalReason;

use crate::planted_bugs::PlantedBug;
use crate::state::command::{pack_keys, unpack_keys};
use crate::state::expiry::ExpiryQueue;
use crate::state::outcome::{done, pinned, refused, share_exceeded};
use crate::state::record::{PinId, RecordError, RecordKey};
use crate::state::{BlockMap, NamespaceCounts};

/// Largest number of pins in a namespace.
pub(in crate::state) const PINS_MAX: usize = 4_096;
/// Largest number of blocks in all pins of a cluster.
pub(in crate::state) const PINNED_BLOCKS_MAX: usize = 262_144;
/// Longest duration of a pin that is not renewed.
pub(in crate::state) const PIN_TTL_MS_MAX: u64 = 30 * 24 * 3_600_000;

const _: () =
    assert!(limits::PIN_TTL_MS_MIN < PIN_TTL_MS_MAX && limits::CHAIN_BLOCKS_MAX <= PINNED_BLOCKS_MAX);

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
    // The totals of each namespace, derived from the pins.
    usage: BTreeMap<NamespaceId, PinUsage>,
    counts: NamespaceCounts,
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

    /// Number and size of the pins of a namespace.
    pub(crate) fn usage(&self, namespace: NamespaceId) -> PinUsage {
        self.usage.get(&namespace).copied().unwrap_or_default()
    }

    /// When the last pin of a block expires; `None` if the block is not pinned.
    pub(crate) fn pinned_until(&self, id: &BlockId) -> Option<u64> {
        let pins = self.pins_by_block.get(id)?.iter();
        pins.filter_map(|pin| self.by_id.get(&(id.namespace, *pin))).map(|pin| pin.expires_at_ms).max()
    }

    /// Every pinned block.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &BlockId> {
        self.pins_by_block.keys()
    }

    /// When the next pin expires.
    pub(in crate::state) fn next_expiry_ms(&self) -> Option<u64> {
        self.expiry_queue.next_expiry_ms()
    }

    pub(in crate::state) fn take_changed(&mut self) -> Vec<BlockId> {
        std::mem::take(&mut self.changed_blocks)
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        while let Some((namespace, id)) = self.expiry_queue.next_expired(now_ms) {
            self.remove(namespace, id);
        }
    }

    pub(super) fn pin(
        &mut self,
        now_ms: u64,
        pin: &v1::PinBlocks,
        namespace: Option<&v1::NamespaceSpec>,
    ) -> v1::Outcome {
        let (Ok(id), Some(mut keys)) = (PinId::try_from(&pin.pin_id[..]), unpack_keys(&pin.keys)) else {
            let blocks = limits::CHAIN_BLOCKS_MAX;
            let detail =
                format!("a pin has an id of 16 bytes and names up to {blocks} blocks of 32 bytes each");
            return refused(RefusalReason::Malformed, detail);
        };
        let (min, max) = (limits::PIN_TTL_MS_MIN, PIN_TTL_MS_MAX);
        if !(min..=max).contains(&pin.ttl_ms) {
            let detail = format!("a pin lasts {min} to {max} ms unless it is renewed, not {}", pin.ttl_ms);
            return refused(RefusalReason::Malformed, detail);
        }
        let Some(spec) = namespace else {
            let detail = format!("there is no namespace {}; create it first", pin.namespace_id);
            return refused(RefusalReason::UnknownNamespace, detail);
        };
        let namespace = NamespaceId(pin.namespace_id);
        let before = self.by_id.get(&(namespace, id));
        let mut size_bytes = pin.size_bytes;
        if keys.is_empty() {
            let Some(before) = before else {
                return refused(
                    RefusalReason::UnknownPin,
                    "the pin does not exist or has expired; pin the blocks again",
                );
            };
            (keys, size_bytes) = (before.keys.clone(), before.size_bytes);
        } else if size_bytes == 0 {
            return refused(RefusalReason::Malformed, "the size of a pin must not be zero");
        }
        keys.sort_unstable();
        keys.dedup();
        if let Some(refusal) = self.limit_refusal(spec, before, size_bytes) {
            return refusal;
        }
        let added = keys.len().saturating_sub(before.map_or(0, |before| before.keys.len()));
        if added > 0 && !self.counts.may_add(namespace, added, PINNED_BLOCKS_MAX) {
            return share_exceeded("pinned blocks", "unpin some");
        }
        if before.is_some() {
            self.remove(namespace, id);
        }
        let expires_at_ms = now_ms.saturating_add(pin.ttl_ms);
        self.changed_blocks.extend(keys.iter().map(|key| BlockId { namespace, key: *key }));
        self.insert(namespace, id, Pin { keys, size_bytes, expires_at_ms });
        pinned(expires_at_ms, self.usage(namespace).bytes)
    }

    pub(super) fn unpin(&mut self, unpin: &v1::UnpinBlocks) -> v1::Outcome {
        let Ok(id) = PinId::try_from(&unpin.pin_id[..]) else {
            return refused(RefusalReason::Malformed, "the id of a pin is 16 bytes");
        };
        let namespace = NamespaceId(unpin.namespace_id);
        if PlantedBug::UnpinIgnored.is_on() {
            return done(self.by_id.contains_key(&(namespace, id)));
        }
        done(self.remove(namespace, id))
    }

    /// Refuses a pin that would exceed a quota or a limit. The pin that it replaces does not count.
    fn limit_refusal(
        &self,
        spec: &v1::NamespaceSpec,
        before: Option<&Pin>,
        size_bytes: u64,
    ) -> Option<v1::Outcome> {
        let usage = self.usage(NamespaceId(spec.namespace_id));
        let others = match PlantedBug::OtherPinsIgnored.is_on() {
            true => 0,
            false => usage.bytes - before.map_or(0, |before| before.size_bytes),
        };
        if others.checked_add(size_bytes).is_none_or(|bytes| bytes > spec.pin_quota_bytes) {
            let detail = format!(
                "namespace {:?} may pin {} bytes, pins {others} and requests {size_bytes} more; unpin blocks \
                 or raise its pin quota",
                spec.name, spec.pin_quota_bytes
            );
            return Some(refused(RefusalReason::Quota, detail));
        }
        (before.is_none() && usage.pins >= PINS_MAX).then(|| {
            refused(RefusalReason::Limit, format!("a namespace has at most {PINS_MAX} pins; unpin one"))
        })
    }

    fn insert(&mut self, namespace: NamespaceId, id: PinId, pin: Pin) {
        let usage = self.usage.entry(namespace).or_default();
        usage.pins += 1;
        usage.bytes += pin.size_bytes;
        self.counts.add(namespace, pin.keys.len());
        for key in &pin.keys {
            self.pins_by_block.entry(BlockId { namespace, key: *key }).or_default().push(id);
        }
        self.expiry_queue.insert(pin.expires_at_ms, (namespace, id));
        self.by_id.insert((namespace, id), pin);
    }

    fn remove(&mut self, namespace: NamespaceId, id: PinId) -> bool {
        let Some(pin) = self.by_id.remove(&(namespace, id)) else { return false };
        self.expiry_queue.remove(pin.expires_at_ms, (namespace, id));
        self.counts.subtract(namespace, pin.keys.len());
        if let Some(usage) = self.usage.get_mut(&namespace) {
            usage.pins -= 1;
            usage.bytes -= pin.size_bytes;
            if usage.pins == 0 {
                self.usage.remove(&namespace);
            }
        }
        for key in &pin.keys {
            let block = BlockId { namespace, key: *key };
            if let Some(pins) = self.pins_by_block.get_mut(&block) {
                pins.retain(|pin| *pin != id);
                if pins.is_empty() {
                    self.pins_by_block.remove(&block);
                }
            }
            self.changed_blocks.push(block);
        }
        true
    }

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

    pub(super) fn restore(
        &mut self,
        namespace: NamespaceId,
        id: PinId,
        value: &[u8],
    ) -> Result<(), RecordError> {
        let record =
            v1::PinRecord::decode(value).map_err(|_| RecordError("the record of a pin is unreadable"))?;
        let keys =
            unpack_keys(&record.keys).filter(|keys| !keys.is_empty() && keys.is_sorted_by(|a, b| a < b));
        let keys = keys.ok_or(RecordError("the record of a pin has invalid blocks"))?;
        let fits = record.namespace_id == namespace.0 && record.pin_id[..] == id;
        if !fits || self.by_id.contains_key(&(namespace, id)) {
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
