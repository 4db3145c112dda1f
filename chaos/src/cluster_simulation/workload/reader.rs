//! Clients that read from random nodes with different freshness requirements.

use hearth_proto::v1::freshness::Kind as Fresh;
use hearth_proto::{GroupId, v1};
use tonic::Request;

use super::caller::{Caller, call_with_timeout, sleep_between_ms};
use super::{Clients, LogIndexes, key_to_wire};
use crate::world::block_source::{BLOCKS, block};
use crate::world::world;

/// The result of a read, and the freshness that was required.
#[derive(Clone, Debug)]
pub(crate) struct ReadRecord {
    /// Index of the machine that responded.
    pub(crate) machine: usize,
    pub(crate) freshness: ReadFreshness,
    pub(crate) result: ReadResult,
}

/// The required freshness.
#[derive(Clone, Debug)]
pub(crate) enum ReadFreshness {
    /// Any state, however old.
    Any,
    /// At least this index of the directory's log.
    AtLeast(u64),
    /// At least the log indexes that were acknowledged before the read started.
    Linearizable(LogIndexes),
}

/// What a read has returned.
#[derive(Clone, Debug)]
pub(crate) enum ReadResult {
    /// The last entry of the directory's log that a lookup reflects.
    Lookup(u64),
    /// The pins of the default namespace.
    Pins(v1::ListPinsResponse),
}

/// Runs one reader until the simulation ends.
pub(super) async fn run(clients: Clients) {
    let mut caller = Caller::new();
    loop {
        if let Some(read) = read_once(&clients, &mut caller).await {
            clients.record_read(read);
        }
        if world().is_healing() {
            sleep_between_ms(40, 200).await;
        } else {
            sleep_between_ms(10, 120).await;
        }
    }
}

/// Sends a random kind of read to a random node. Returns its result with the freshness that the checks must require, or
/// `None` if the read fails.
async fn read_once(clients: &Clients, caller: &mut Caller) -> Option<ReadRecord> {
    let machine = caller.choose_node();
    let kind_percentile = world().rng().below(100);
    // Copy the indexes before the call, because a read must reflect only what was acknowledged before it started.
    let acknowledged = clients.ledger().latest_indexes.clone();

    match kind_percentile {
        0..45 => {
            let result = look_up(caller, machine, Some(Fresh::Linearizable(v1::Linearizable {}))).await?;
            Some(ReadRecord { machine, freshness: ReadFreshness::Linearizable(acknowledged), result })
        }
        45..75 => {
            let request = Request::new(v1::ListPinsRequest {});
            let pins = call_with_timeout(caller.nodes[machine].retention.list_pins(request)).await?;
            let result = ReadResult::Pins(pins);
            Some(ReadRecord { machine, freshness: ReadFreshness::Linearizable(acknowledged), result })
        }
        75..90 => {
            let index = acknowledged.get(&GroupId::DIRECTORY).copied().unwrap_or(0);
            let indexes = vec![v1::GroupIndex { group_id: GroupId::DIRECTORY.0, index }];
            let result = look_up(caller, machine, Some(Fresh::AtLeast(v1::AtLeast { indexes }))).await?;
            Some(ReadRecord { machine, freshness: ReadFreshness::AtLeast(index), result })
        }
        _ => {
            let result = look_up(caller, machine, None).await?;
            Some(ReadRecord { machine, freshness: ReadFreshness::Any, result })
        }
    }
}

/// Looks up all blocks on a node. Returns the log index that the response reflects, or `None` if the lookup fails.
async fn look_up(caller: &mut Caller, machine: usize, fresh: Option<Fresh>) -> Option<ReadResult> {
    let keys = (0..BLOCKS).map(|number| key_to_wire(block(number).key)).collect();
    let freshness = fresh.map(|kind| v1::Freshness { kind: Some(kind) });
    let request = Request::new(v1::LookupBlocksRequest { keys, freshness, ..Default::default() });
    let response = call_with_timeout(caller.nodes[machine].directory.lookup_blocks(request)).await?;

    // A simulated cluster has one directory group.
    let applied = response.applied.first()?;
    Some(ReadResult::Lookup(applied.index))
}
