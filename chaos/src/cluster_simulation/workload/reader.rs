//! Clients that read from random nodes with different freshness requirements.

use bytes::Bytes;
use hearth_proto::v1::freshness::Kind as Fresh;
use hearth_proto::{GroupId, v1};
use tonic::Request;

use super::caller::{Caller, call_with_timeout, pause};
use super::{Clients, LogIndexes};
use crate::world::block_source::{BLOCKS, block};
use crate::world::world;

/// The result of a read, and the freshness that was required.
#[derive(Clone, Debug)]
pub(crate) struct ReadRecord {
    /// Index of the machine that answered.
    pub(crate) machine: usize,
    pub(crate) freshness: ReadFreshness,
    pub(crate) result: ReadResult,
}

/// The required freshness.
#[derive(Clone, Debug)]
pub(crate) enum ReadFreshness {
    Any,
    AtLeast(u64),
    /// At least the log indexes that were acknowledged before the read began.
    Linearizable(LogIndexes),
}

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
        let machine = caller.choose_node();
        let kind = world().rng().below(100);
        let indexes = clients.ledger().latest_indexes.clone();
        let of_directory = indexes.get(&GroupId::DIRECTORY).copied().unwrap_or(0);
        let (freshness, result) = match kind {
            0..45 => {
                let fresh = Fresh::Linearizable(v1::Linearizable {});
                (ReadFreshness::Linearizable(indexes), look_up(&mut caller, machine, Some(fresh)).await)
            }
            45..75 => {
                let pins = caller.nodes[machine].retention.list_pins(Request::new(v1::ListPinsRequest {}));
                (ReadFreshness::Linearizable(indexes), call_with_timeout(pins).await.map(ReadResult::Pins))
            }
            75..90 => {
                let index = v1::GroupIndex { group_id: GroupId::DIRECTORY.0, index: of_directory };
                let fresh = Fresh::AtLeast(v1::AtLeast { indexes: vec![index] });
                (ReadFreshness::AtLeast(of_directory), look_up(&mut caller, machine, Some(fresh)).await)
            }
            _ => (ReadFreshness::Any, look_up(&mut caller, machine, None).await),
        };
        if let Some(result) = result {
            clients.record_read(ReadRecord { machine, freshness, result });
        }
        if world().is_healing() { pause(40, 200).await } else { pause(10, 120).await }
    }
}

async fn look_up(caller: &mut Caller, machine: usize, fresh: Option<Fresh>) -> Option<ReadResult> {
    let keys: Vec<Bytes> = (0..BLOCKS).map(|number| block(number).key.0.to_vec().into()).collect();
    let freshness = fresh.map(|kind| v1::Freshness { kind: Some(kind) });
    let request = Request::new(v1::LookupBlocksRequest { keys, freshness, ..Default::default() });
    let found = call_with_timeout(caller.nodes[machine].directory.lookup_blocks(request)).await?;
    found.applied.first().map(|of_group| ReadResult::Lookup(of_group.index))
}
