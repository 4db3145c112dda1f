//! Conversion of eviction records and other miss causes to the wire format.

use hearth_cluster::OfflineReplica;
use hearth_proto::hex;
use hearth_proto::router::{Miss, MissReason, Tier};
use hearth_proto::router_nodes::EvictionRecord;
use hearth_router::catalog::{MissCause, PartitionKey, PrefixEnd, StateLoss, WorkerEviction, WorkerKey};

use crate::Clock;

/// Detail of an eviction by an engine, whose policy the router does not know.
const ENGINE_RULE: &str = "evicted by the engine";

/// Returns the reason for a block of which no eviction is recorded. `holder` names the worker or node concerned, and
/// may be empty. If records up to the Unix time `forgotten_ms` were dropped, the reason adds that the block may have
/// been evicted before that time.
pub(in crate::api) fn never_stored(block: usize, holder: String, forgotten_ms: Option<u64>) -> Miss {
    let detail = if forgotten_ms.is_some() { "or evicted so long ago that the record is gone" } else { "" };
    Miss {
        block: block as u32,
        reason: MissReason::NeverStored.into(),
        holder,
        at_ms: forgotten_ms.unwrap_or(0),
        detail: detail.into(),
        ..Miss::default()
    }
}

/// Converts a node's eviction record for the block at this position of the chain. `holder` returns the node's name.
/// Returns `None` for an empty record, which means that the node knows of no eviction.
pub(in crate::api) fn from_node(
    block: usize,
    holder: impl FnOnce() -> String,
    record: EvictionRecord,
) -> Option<Miss> {
    let EvictionRecord { reason, tier, at_ms, detail } = record;
    if reason == i32::from(MissReason::Unspecified) {
        return None;
    }
    Some(Miss { block: block as u32, reason, tier, holder: holder(), at_ms, detail })
}

/// Returns the reason for a block that only an offline node holds.
pub(in crate::api) fn node_down(block: usize, holder: String, replica: &OfflineReplica) -> Miss {
    Miss {
        block: block as u32,
        reason: MissReason::NodeDown.into(),
        tier: Tier::from(replica.tier).into(),
        holder,
        at_ms: replica.since_ms,
        detail: "the node is down".into(),
    }
}

/// Returns the reason for a block that is stored although an earlier block of the chain is missing.
pub(in crate::api) fn parent_missing(block: usize, holder: String) -> Miss {
    Miss {
        block: block as u32,
        reason: MissReason::ParentMissing.into(),
        holder,
        detail: "held, but an earlier block of the chain is missing".into(),
        ..Miss::default()
    }
}

/// Returns the reason for a block that a worker evicted.
pub(in crate::api) fn evicted_by_worker(block: usize, eviction: &WorkerEviction, clock: Clock) -> Miss {
    Miss {
        block: block as u32,
        reason: MissReason::Evicted.into(),
        tier: Tier::from(eviction.tier).into(),
        holder: eviction.worker.as_ref().map(worker_name).unwrap_or_default(),
        at_ms: clock.unix_ms_at(eviction.at_ms),
        detail: ENGINE_RULE.into(),
    }
}

/// Converts the reason why a worker's prefix ends to the wire format. Returns `None` if the worker is not known to have ever
/// held the block. The caller then uses [`never_stored`].
pub(in crate::api) fn prefix_end(end: &PrefixEnd, clock: Clock) -> Option<Miss> {
    let worker = worker_name(&end.worker);
    match end.cause {
        MissCause::NeverStored => None,
        MissCause::ParentMissing => Some(parent_missing(end.block, worker)),
        MissCause::Evicted { tier, at_ms } => {
            let eviction = WorkerEviction { worker: Some(end.worker.clone()), tier, at_ms };
            Some(evicted_by_worker(end.block, &eviction, clock))
        }
        MissCause::StateLost { loss, at_ms } => {
            Some(state_lost(end.block, worker, loss, clock.unix_ms_at(at_ms)))
        }
    }
}

/// Returns the miss reason for when another partition with the same model holds more of the chain.
pub(in crate::api) fn in_other_partition(
    block: usize,
    own: &PartitionKey,
    other: &PartitionKey,
    worker: &WorkerKey,
) -> Miss {
    // The response must not identify the other tenant or its workers (INV-TENANT).
    if other.tenant() != own.tenant() {
        return Miss {
            block: block as u32,
            reason: MissReason::NamespaceDiffers.into(),
            detail: "held for another tenant".into(),
            ..Miss::default()
        };
    }

    let detail = if other.lora() == own.lora() {
        format!("held in blocks of {} tokens", other.block_size())
    } else if let Some(lora) = other.lora() {
        format!("held for adapter {lora:?}")
    } else {
        "held for no adapter".to_owned()
    };
    Miss {
        block: block as u32,
        reason: MissReason::LayoutDiffers.into(),
        holder: worker_name(worker),
        detail,
        ..Miss::default()
    }
}

/// Returns the reason for a block that is stored in a layout which no running engine uses.
pub(in crate::api) fn in_unused_layout(block: usize, layout_id: &[u8]) -> Miss {
    let detail = format!("stored in layout {}, which no running engine uses", hex::encode(layout_id));
    Miss { block: block as u32, reason: MissReason::LayoutDiffers.into(), detail, ..Miss::default() }
}

/// Returns the reason for a block that a worker may have held before the router lost track of that worker's blocks.
/// `holder` names that worker, and may be empty. `at_ms` is the Unix time of the loss.
pub(in crate::api) fn state_lost(block: usize, holder: String, loss: StateLoss, at_ms: u64) -> Miss {
    let reason = match loss {
        StateLoss::Cleared => MissReason::Deleted,
        StateLoss::Restarted
        | StateLoss::EventsLost
        | StateLoss::TooManyBlocks
        | StateLoss::MemoryFull
        | StateLoss::Unregistered => MissReason::StateLost,
    };
    Miss {
        block: block as u32,
        reason: reason.into(),
        holder,
        at_ms,
        detail: loss.as_str().into(),
        ..Miss::default()
    }
}

/// Returns the name of a worker in responses.
pub(in crate::api) fn worker_name(worker: &WorkerKey) -> String {
    match worker.dp_rank() {
        0 => worker.instance().to_owned(),
        rank => format!("{} rank {rank}", worker.instance()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_a_node_keeps_its_reason() {
        let record = EvictionRecord { reason: MissReason::Expired.into(), ..EvictionRecord::default() };
        let miss = from_node(3, || "node".into(), record).expect("the record has a reason");
        assert_eq!((miss.block, miss.reason(), miss.holder.as_str()), (3, MissReason::Expired, "node"));
        assert_eq!(
            from_node(3, || "node".into(), EvictionRecord::default()),
            None,
            "an empty record has no reason"
        );
    }

    #[test]
    fn match_in_another_partition_names_the_difference() {
        let key = |tenant, lora, block_size| PartitionKey::new("m", tenant, lora, block_size).expect("a key");
        let own = key("t", None, 16);
        let worker = WorkerKey::new("e", 2).expect("a key");
        let in_other_tenant = in_other_partition(1, &own, &key("u", Some("a"), 32), &worker);
        assert_eq!(
            (in_other_tenant.reason(), in_other_tenant.detail.as_str()),
            (MissReason::NamespaceDiffers, "held for another tenant")
        );
        assert_eq!(in_other_tenant.holder, "");
        for (other, reason, detail) in [
            (key("t", Some("a"), 32), MissReason::LayoutDiffers, "held for adapter \"a\""),
            (key("t", None, 32), MissReason::LayoutDiffers, "held in blocks of 32 tokens"),
        ] {
            let miss = in_other_partition(1, &own, &other, &worker);
            assert_eq!((miss.reason(), miss.detail.as_str()), (reason, detail));
            assert_eq!((miss.block, miss.holder.as_str()), (1, "e rank 2"));
        }
    }
}
