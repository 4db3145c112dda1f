//! Input from engines: their reports, their KV event sources, and the catalog updates that the events cause.

mod address;
mod engines;
mod registration;
mod registry;
mod report_format;
mod reports;
mod serving_engines;
mod sharing;
mod sources;

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::Tier;
use hearth_router::catalog::{
    Catalog, ChangeError, Partition, PartitionKey, RegisterError, StateLoss, StoredBlocks, WorkerKey,
};
use hearth_router::events::{
    Batch, ClearReason, DecodeError, Event, RemovedEvent, SpecKind, StoredEvent, decode,
};
use hearth_router::workers::{FamilyId, WorkerRef};
use metrics::counter;

pub(super) use self::address::{AddressError, PublisherAddress};
pub(super) use self::engines::{ModelEngines, REPORT_INTERVAL_MS_MIN, ReportingEngine};
pub(super) use self::registration::{EngineKey, Registration, sender_host};
pub(super) use self::registry::{REGISTER_TIMEOUT, Registry, WorkerView};
pub(super) use self::report_format::{check_report, decode_layout, model_tag_of, registration_id};
pub(super) use self::reports::EngineReports;
pub(super) use self::serving_engines::ServingEngines;
pub use self::sharing::RunningEngine;

/// Maximum partition memberships per publisher. Each data-parallel rank has one for the model and one per adapter.
const FEED_PARTITIONS_MAX: usize = 64;
/// Maximum layer groups per publisher whose attention type is tracked.
const FEED_LAYER_GROUPS_MAX: usize = 1_024;

/// Applies one publisher's events to the partitions that its engine serves: one for the model, and one for each adapter. The
/// publisher may report several data-parallel ranks, each of which is a worker.
///
/// Only the worker for which the publisher was registered belongs to it exclusively. Its reports for other ranks are stored
/// separately from other publishers' reports, and are removed with it.
struct EngineFeed {
    catalog: Arc<Catalog>,
    worker: WorkerKey,
    /// Unique id of the publisher; never 0.
    publisher_id: u64,
    /// The first membership is the one that was registered.
    memberships: Vec<PartitionMembership>,
    /// The attention type of each layer group that the engine has described.
    groups: BTreeMap<LayerGroup, SpecKind>,
    /// The last block size that differed from the registered one.
    reported_block_size: Option<u32>,
    /// Remaining number of blocks to process before the task yields.
    blocks_until_yield: usize,
}

/// Approximate number of blocks that are processed before the task yields to others on the same thread.
const BLOCKS_PER_TURN: usize = 8_192;
/// Minimum cost of an event, as a number of blocks.
const EVENT_COST_BLOCKS: usize = 512;

/// A layer group of one data-parallel rank.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LayerGroup {
    rank: u32,
    group: u32,
}

/// The reason why an event was not applied, as the label of `hearth_router_events_dropped_total`.
type DropLabel = &'static str;

/// Membership of a worker in a partition.
struct PartitionMembership {
    partition: Arc<Partition>,
    worker: WorkerKey,
}

impl EngineFeed {
    /// Registers `worker` in the partition `key` of the catalog, and creates the feed that applies its publisher's
    /// events. `publisher_id` must be unique and not 0.
    ///
    /// # Errors
    /// [`RegisterError`]. The catalog is unchanged after an error.
    fn new(
        catalog: Arc<Catalog>,
        key: &PartitionKey,
        worker: WorkerKey,
        publisher_id: u64,
        now_ms: u64,
    ) -> Result<Self, RegisterError> {
        debug_assert_ne!(publisher_id, 0, "0 stands for the publisher that was registered for a worker");
        let partition = catalog.register(key, &worker, now_ms)?;
        let memberships = vec![PartitionMembership { partition, worker: worker.clone() }];
        Ok(Self {
            catalog,
            worker,
            publisher_id,
            memberships,
            groups: BTreeMap::new(),
            reported_block_size: None,
            blocks_until_yield: BLOCKS_PER_TURN,
        })
    }

    /// Decodes a batch of KV events, and applies them to the catalog. The function yields to other tasks regularly,
    /// because there may be many events in a batch, or many batches in a row.
    ///
    /// # Errors
    /// [`DecodeError`]. Nothing was applied, so the worker's state is unknown, and the caller must [`Self::clear`] it.
    async fn apply(&mut self, payload: &[u8], now_ms: u64) -> Result<(), DecodeError> {
        let batch = decode(payload)?;
        self.apply_batch(&batch, now_ms).await;
        Ok(())
    }

    /// Records that the engine is alive although it sent no events.
    fn mark_seen(&self, now_ms: u64) {
        for PartitionMembership { partition, worker } in &self.memberships {
            // A worker may have been unregistered meanwhile; its task is about to stop.
            let _ = partition.mark_seen(worker, now_ms);
        }
    }

    /// Discards all blocks of the engine and records the reason.
    fn clear(&mut self, loss: StateLoss, now_ms: u64) {
        for membership in &self.memberships {
            membership.clear(loss, now_ms);
        }
    }

    /// Returns the workers that this publisher reports, each with the total number of publishers that report it. A
    /// worker appears once for each partition that it belongs to.
    fn workers(&self) -> impl Iterator<Item = (WorkerRef, usize)> {
        self.memberships.iter().map(|PartitionMembership { partition, worker }| {
            let family = FamilyId::of(partition.key());
            (family.worker(worker), partition.publisher_count(worker))
        })
    }

    /// Removes the publisher from the catalog, and returns the workers that no other publisher reports.
    fn unregister(self) -> Vec<WorkerRef> {
        for PartitionMembership { partition, worker } in &self.memberships {
            self.catalog.unregister(partition.key(), worker);
        }

        let partitions = self.catalog.partitions();
        let mut removed_workers = Vec::new();
        for PartitionMembership { partition, worker } in &self.memberships {
            let family = FamilyId::of(partition.key());
            let is_still_reported = partitions
                .iter()
                .any(|other| FamilyId::of(other.key()) == family && other.publisher_count(worker) > 0);
            if !is_still_reported {
                removed_workers.push(family.worker(worker));
            }
        }
        removed_workers
    }

    /// Applies a batch's events in order, and counts each outcome.
    async fn apply_batch(&mut self, batch: &Batch, now_ms: u64) {
        for (reason, count) in batch.dropped.iter() {
            counter!("hearth_router_events_dropped_total", "reason" => reason.as_str())
                .increment(u64::from(count));
        }

        let rank = batch.dp_rank.unwrap_or(self.worker.dp_rank());
        for event in &batch.events {
            self.yield_if_due(event).await;
            let applied = match event {
                Event::Stored(stored) => self.apply_stored(rank, stored, now_ms),
                Event::Removed(removed) => self.apply_removed(rank, removed, now_ms),
                Event::Cleared { tier: Some(tier) } => self.clear_tier(rank, *tier, now_ms),
                Event::Cleared { tier: None } => {
                    self.clear_rank(rank, StateLoss::Cleared, now_ms);
                    Ok(())
                }
                Event::UnknownRemoval => {
                    // A removal that cannot be decoded may concern any block of the rank.
                    let reason = ClearReason::Forgotten.as_str();
                    counter!("hearth_router_workers_cleared_total", "reason" => reason).increment(1);
                    self.clear_rank(rank, StateLoss::EventsLost, now_ms);
                    continue;
                }
            };
            match applied {
                Ok(()) => counter!("hearth_router_events_total").increment(1),
                Err(reason) => {
                    counter!("hearth_router_events_dropped_total", "reason" => reason).increment(1);
                }
            }
        }
    }

    /// Counts the work of an event, and yields to other tasks after about `BLOCKS_PER_TURN` blocks, so that a large
    /// batch does not block the thread.
    async fn yield_if_due(&mut self, event: &Event) {
        let blocks = match event {
            Event::Stored(stored) => stored.hashes.len(),
            Event::Removed(removed) => removed.hashes.len(),
            Event::Cleared { .. } | Event::UnknownRemoval => 0,
        };
        let cost_blocks = blocks.max(EVENT_COST_BLOCKS);
        if cost_blocks <= self.blocks_until_yield {
            self.blocks_until_yield -= cost_blocks;
        } else {
            self.blocks_until_yield = BLOCKS_PER_TURN;
            tokio::task::yield_now().await;
        }
    }

    /// Adds an event's blocks to their adapter's partition. The event is dropped if its layers do not use full attention,
    /// because only such blocks represent a whole prefix, or if its block size is not the registered one. The error is the
    /// label under which a dropped event is counted.
    fn apply_stored(&mut self, rank: u32, stored: &StoredEvent, now_ms: u64) -> Result<(), DropLabel> {
        if let Some(group) = stored.group
            && let Some(kind) = stored.spec_kind
        {
            self.remember_group(LayerGroup { rank, group }, kind);
        }
        let is_full_attention = match stored.spec_kind {
            Some(kind) => kind == SpecKind::Full,
            None => self.is_full_attention(rank, stored.group),
        };
        if !is_full_attention {
            return Err("not_full_attention");
        }

        let block_size = self.memberships[0].partition.key().block_size();
        // Events for offloaded blocks have no size.
        if stored.block_tokens != 0 && stored.block_tokens != block_size {
            self.report_block_size(stored.block_tokens, block_size);
            return Err("block_size");
        }

        let membership = self.find_or_join_partition(rank, stored.lora_name.as_deref(), now_ms)?;
        membership.add_blocks(stored, now_ms).map_err(ChangeError::as_str)
    }

    /// Records a layer group's attention type, unless the group is new and the group limit is reached.
    fn remember_group(&mut self, group: LayerGroup, kind: SpecKind) {
        if self.groups.len() < FEED_LAYER_GROUPS_MAX || self.groups.contains_key(&group) {
            self.groups.insert(group, kind);
        }
    }

    /// Warns that an engine publishes another block size than it is registered with. The warning is repeated only if
    /// the published size changes.
    fn report_block_size(&mut self, published: u32, registered: u32) {
        if self.reported_block_size != Some(published) {
            self.reported_block_size = Some(published);
            tracing::warn!(
                instance = self.worker.instance(),
                published,
                registered,
                "an engine publishes a block size that differs from its registration, so the router does not know \
                 its cache; register it with the published block size"
            );
        }
    }

    /// Removes the blocks of an event from one rank. The event is dropped if its layers do not use full attention,
    /// because such blocks were never added.
    fn apply_removed(&self, rank: u32, removed: &RemovedEvent, now_ms: u64) -> Result<(), DropLabel> {
        if !self.is_full_attention(rank, removed.group) {
            return Err("not_full_attention");
        }
        // The event does not name the adapter, so remove the hashes from the partitions of all adapters.
        for PartitionMembership { partition, worker } in self.memberships_of_rank(rank) {
            partition
                .remove_blocks(worker, removed.tier, &removed.hashes, now_ms)
                .map_err(ChangeError::as_str)?;
        }
        Ok(())
    }

    /// Discards all blocks of one rank and records the reason.
    fn clear_rank(&self, rank: u32, loss: StateLoss, now_ms: u64) {
        for membership in self.memberships_of_rank(rank) {
            membership.clear(loss, now_ms);
        }
    }

    fn clear_tier(&self, rank: u32, tier: Tier, now_ms: u64) -> Result<(), DropLabel> {
        for membership in self.memberships_of_rank(rank) {
            membership.partition.clear_tier(&membership.worker, tier, now_ms).map_err(ChangeError::as_str)?;
        }
        Ok(())
    }

    /// Whether a layer group uses full attention, so that its blocks represent a whole prefix. An event without a group
    /// counts as full attention. Of the groups that the engine has not described, only group 0 does.
    fn is_full_attention(&self, rank: u32, group: Option<u32>) -> bool {
        let Some(group) = group else { return true };
        match self.groups.get(&LayerGroup { rank, group }) {
            Some(kind) => *kind == SpecKind::Full,
            None => group == 0,
        }
    }

    fn memberships_of_rank(&self, rank: u32) -> impl Iterator<Item = &PartitionMembership> {
        self.memberships.iter().filter(move |membership| membership.worker.dp_rank() == rank)
    }

    /// Returns a rank's membership in an adapter's partition. If the rank is new to that partition, the call registers it in
    /// the catalog. Without an adapter, the partition is the one for which the publisher was registered.
    fn find_or_join_partition(
        &mut self,
        rank: u32,
        lora: Option<&str>,
        now_ms: u64,
    ) -> Result<&PartitionMembership, DropLabel> {
        let registered = self.memberships[0].partition.key();
        let lora = lora.or(registered.lora());
        let existing = self.memberships.iter().position(|membership| {
            membership.worker.dp_rank() == rank && membership.partition.key().lora() == lora
        });
        if let Some(index) = existing {
            return Ok(&self.memberships[index]);
        }

        if self.memberships.len() >= FEED_PARTITIONS_MAX {
            return Err("too_many_adapters");
        }
        let key = PartitionKey::new(registered.model(), registered.tenant(), lora, registered.block_size())
            .map_err(|_| "invalid_adapter")?
            .in_namespace(registered.namespace());
        let worker = WorkerKey::new(self.worker.instance(), rank)
            .map_err(|_| "invalid_rank")?
            .with_publisher(self.publisher_id);
        let partition = self.catalog.register(&key, &worker, now_ms).map_err(|_| "too_many_partitions")?;
        self.memberships.push(PartitionMembership { partition, worker });
        Ok(&self.memberships[self.memberships.len() - 1])
    }
}

impl PartitionMembership {
    /// Adds the blocks of an event to the worker, in up to two reports. The leading blocks whose hashes depend only on
    /// tokens are added with their tokens, so that queries by tokens find them. The remaining blocks, for example those
    /// from an image on, are added under the engine's hashes alone.
    fn add_blocks(&self, stored: &StoredEvent, now_ms: u64) -> Result<(), ChangeError> {
        let (with_tokens, without_tokens) = stored.hashes.split_at(count_identified_by_tokens(stored));
        let salt = stored.salt.as_deref();

        if !with_tokens.is_empty() {
            let mut tokens = &stored.tokens.ids[..];
            if !without_tokens.is_empty() {
                let token_count = with_tokens.len() * self.partition.key().block_size() as usize;
                tokens = &tokens[..token_count.min(tokens.len())];
            }
            let blocks = StoredBlocks { parent: stored.parent, hashes: with_tokens, tokens, salt };
            self.partition.add_blocks(&self.worker, stored.tier, &blocks, now_ms)?;
        }

        if !without_tokens.is_empty() {
            let parent = with_tokens.last().copied().or(stored.parent);
            let blocks = StoredBlocks { parent, hashes: without_tokens, tokens: &[], salt };
            self.partition.add_blocks(&self.worker, stored.tier, &blocks, now_ms)?;
        }
        Ok(())
    }

    /// Discards all blocks of the worker in this partition and records the reason.
    fn clear(&self, loss: StateLoss, now_ms: u64) {
        // These calls fail if the worker is no longer registered. It then has no blocks.
        let _ = self.partition.record_state_loss(&self.worker, loss, now_ms);
        let _ = self.partition.clear_worker(&self.worker, now_ms);
    }
}

/// Returns how many leading blocks in an event the router can identify by their tokens. That excludes blocks whose hashes
/// have other inputs, such as images, and all blocks in an event that has no tokens or that hashes token pairs.
fn count_identified_by_tokens(stored: &StoredEvent) -> usize {
    if stored.tokens.is_bigram || stored.tokens.ids.is_empty() {
        return 0;
    }
    match stored.first_with_other_keys {
        Some(first) => first.min(stored.hashes.len()),
        None => stored.hashes.len(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use hearth_proto::Tier;
    use hearth_router::catalog::{CatalogSettings, Query, QueryResult};
    use hearth_router::events::{DropCounts, Tokens};

    use super::*;

    const TOKENS: [u32; 4] = [1, 2, 3, 4];

    fn feed(rank: u32) -> EngineFeed {
        feed_of(Arc::new(Catalog::new(CatalogSettings::new(usize::MAX, [1, 2]))), rank)
    }

    fn feed_of(catalog: Arc<Catalog>, rank: u32) -> EngineFeed {
        let key = PartitionKey::new("m", "t", None, 2).unwrap();
        EngineFeed::new(catalog, &key, WorkerKey::new("e", rank).unwrap(), u64::from(rank) + 1, 0).unwrap()
    }

    /// Creates an event for the two blocks of `TOKENS`.
    fn stored(group: Option<u32>, spec_kind: Option<SpecKind>) -> Event {
        Event::Stored(StoredEvent {
            hashes: vec![10, 20],
            parent: None,
            block_tokens: 2,
            tokens: Tokens { ids: TOKENS.to_vec(), is_bigram: false },
            tier: Tier::Gpu,
            lora_name: None,
            salt: None,
            first_with_other_keys: None,
            group,
            spec_kind,
        })
    }

    fn removed(group: Option<u32>) -> Event {
        Event::Removed(RemovedEvent { hashes: vec![20], tier: Tier::Gpu, group })
    }

    fn apply(feed: &mut EngineFeed, dp_rank: Option<u32>, events: Vec<Event>) {
        let batch = Batch { ts_s: 0.0, dp_rank, events, dropped: DropCounts::default() };
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(feed.apply_batch(&batch, 0));
    }

    /// Returns the number of blocks of the chain that each rank holds.
    fn held(feed: &EngineFeed) -> BTreeMap<u32, u32> {
        let mut answer = QueryResult::new();
        let query = Query::Tokens { tokens: &TOKENS, salt: None };
        feed.memberships[0].partition.query(query, &mut answer).unwrap();
        answer.workers().map(|found| (found.worker.dp_rank(), found.prefix.gpu_blocks)).collect()
    }

    #[test]
    fn batch_applies_to_its_own_rank() {
        let mut feed = feed(0);
        apply(&mut feed, None, vec![stored(None, None)]);
        apply(&mut feed, Some(3), vec![stored(None, None)]);
        apply(&mut feed, Some(1), vec![stored(None, None)]);
        assert_eq!(held(&feed), BTreeMap::from([(0, 2), (1, 2), (3, 2)]));
        apply(&mut feed, Some(3), vec![removed(None)]);
        apply(&mut feed, Some(1), vec![Event::Cleared { tier: None }]);
        assert_eq!(held(&feed), BTreeMap::from([(0, 2), (1, 0), (3, 1)]));
        // A removal that cannot be decoded may concern any block of the rank.
        apply(&mut feed, Some(3), vec![Event::UnknownRemoval]);
        assert_eq!(held(&feed), BTreeMap::from([(0, 2), (1, 0), (3, 0)]));
        feed.clear(StateLoss::EventsLost, 0);
        assert_eq!(held(&feed), BTreeMap::from([(0, 0), (1, 0), (3, 0)]));
        let catalog = Arc::clone(&feed.catalog);
        feed.unregister();
        assert!(catalog.partitions().is_empty());
    }

    #[test]
    fn text_before_an_image_matches_by_its_tokens() {
        let mut feed = feed(0);
        let Event::Stored(mut first) = stored(None, None) else { unreachable!() };
        first.first_with_other_keys = Some(1);
        // The engine's hash is the only name of the blocks from the image on.
        let later = StoredEvent {
            hashes: vec![30, 40],
            parent: Some(20),
            first_with_other_keys: None,
            ..first.clone()
        };
        apply(&mut feed, None, vec![Event::Stored(first), Event::Stored(later)]);
        assert_eq!(held(&feed)[&0], 1);
        apply(&mut feed, None, vec![removed(None)]);
        assert_eq!(held(&feed)[&0], 1);
    }

    #[test]
    fn blocks_of_another_size_are_ignored() {
        let mut feed = feed(0);
        let Event::Stored(event) = stored(None, None) else { unreachable!() };
        apply(&mut feed, None, vec![Event::Stored(StoredEvent { block_tokens: 4, ..event })]);
        assert_eq!((held(&feed)[&0], feed.reported_block_size), (0, Some(4)));
    }

    #[test]
    fn rank_stays_while_another_publisher_reports_it() {
        let mut first = feed(0);
        let mut second = feed_of(Arc::clone(&first.catalog), 1);
        apply(&mut first, Some(1), vec![stored(None, None)]);
        apply(&mut second, None, vec![stored(None, None)]);
        first.clear(StateLoss::EventsLost, 0);
        assert_eq!(held(&second), BTreeMap::from([(0, 0), (1, 2)]));
        apply(&mut first, Some(1), vec![stored(None, None)]);
        apply(&mut first, Some(2), vec![stored(None, None)]);
        assert_eq!(first.workers().map(|(_, publishers)| publishers).collect::<Vec<_>>(), [1, 2, 1]);
        assert_eq!(first.unregister().len(), 2, "no other publisher reports the ranks 0 and 2");
        assert_eq!(held(&second), BTreeMap::from([(1, 2)]));
        apply(&mut second, None, vec![removed(None)]);
        assert_eq!(held(&second), BTreeMap::from([(1, 1)]));
        assert_eq!(second.unregister().len(), 1);
    }

    #[test]
    fn number_of_memberships_and_groups_is_bounded() {
        let mut feed = feed(0);
        for rank in 0..2 * FEED_PARTITIONS_MAX as u32 {
            apply(&mut feed, Some(rank), vec![stored(None, None)]);
        }
        assert_eq!(held(&feed).len(), FEED_PARTITIONS_MAX);
        for group in 0..2 * FEED_LAYER_GROUPS_MAX as u32 {
            apply(&mut feed, None, vec![stored(Some(group), Some(SpecKind::Full))]);
        }
        assert_eq!(feed.groups.len(), FEED_LAYER_GROUPS_MAX);
    }

    #[test]
    fn undescribed_groups_are_ignored_except_the_first() {
        let mut feed = feed(0);
        apply(&mut feed, None, vec![stored(Some(1), None)]);
        assert_eq!(held(&feed)[&0], 0);
        apply(&mut feed, None, vec![stored(Some(0), None), removed(Some(1))]);
        assert_eq!(held(&feed)[&0], 2);
        // An engine describes a group once, separately for each rank.
        apply(&mut feed, None, vec![stored(Some(0), Some(SpecKind::Windowed)), removed(Some(0))]);
        assert_eq!(held(&feed)[&0], 2);
        apply(&mut feed, Some(1), vec![stored(Some(0), None)]);
        assert_eq!(held(&feed)[&1], 2);
        apply(&mut feed, None, vec![stored(Some(1), Some(SpecKind::Full)), removed(Some(1))]);
        assert_eq!(held(&feed)[&0], 1);
    }
}
