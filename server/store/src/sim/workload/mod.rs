//! The workload: calls to a simulated store.

pub(crate) mod payload;
pub(crate) mod tasks;

use std::future::pending;
use std::time::{Duration, Instant};

use hearth_proto::limits::{RECORD_FOOTER_BYTES, SECTOR_BYTES};
use hearth_proto::{AckLevel, BlockKind, Priority, Retention, Urgency};
use payload::{BlockName, NAMES, PAYLOAD_BYTES_MIN, Payload, PayloadVersion, fill};
use tasks::CallFuture;

use super::rng::Rng;
use crate::arena::Lease;
use crate::error::{GetError, PutError, ReserveError};
use crate::store::{GetOutcome, PutMeta, PutOutcome, Store};

/// Timeout for calls that fill, verify or close the store. It is long enough that they never expire.
pub(crate) const LONG_TIMEOUT_US: u64 = 60_000_000;

/// One call, for the oracle.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    pub(crate) number: u64,
    pub(crate) kind: CallKind,
    pub(crate) name: BlockName,
    /// The step in which the call started.
    pub(crate) began: u64,
    pub(crate) deadline_us: u64,
}

/// What a call does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Reserves a slot, fills it, waits for `pause_us`, and puts it.
    Put {
        version: PayloadVersion,
        len: usize,
        durable: bool,
        requested: RequestedRetention,
        pause_us: u64,
    },
    Get(Urgency),
    GetHost,
    Remove,
    Flush,
    /// Reserves a slot, and frees it after `pause_us`.
    Reserve {
        len: usize,
        pause_us: u64,
    },
    /// Pins a block.
    Pin {
        duration_us: u64,
    },
    Close,
}

/// The arguments of a put that decide when its block is evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestedRetention {
    pub(crate) priority: u8,
    pub(crate) duration_ms: Option<u64>,
    pub(crate) depth: u32,
}

/// What a call has returned.
pub(crate) enum CallResult {
    Put(Result<PutOutcome, PutError>),
    /// No slot was reserved for a put.
    NoSlot(ReserveError),
    Got(Result<GetOutcome, GetError>),
    GotHost(Option<Lease>),
    /// True if the store had the block.
    Removed(bool),
    /// True if the block was pinned.
    Pinned(bool),
    Done,
}

impl CallKind {
    /// Chooses a call with its arguments. `choose_payload` is called only for a put.
    pub(crate) fn choose(rng: &mut Rng, choose_payload: impl FnOnce(&mut Rng) -> Payload) -> Self {
        match rng.below(100) {
            0..=44 => {
                let Payload { version, len } = choose_payload(rng);
                let requested = RequestedRetention {
                    priority: rng.pick(&[0, 35, 50, 50, 50, 80, 100]),
                    duration_ms: rng.pick(&[None, None, Some(1), Some(5_000)]),
                    depth: rng.below(4) as u32,
                };
                let pause_us = choose_pause_us(rng);
                let durable = rng.one_in(2);
                Self::Put { version, len, durable, requested, pause_us }
            }
            45..=79 => Self::Get(rng.pick(&[Urgency::Background, Urgency::Normal, Urgency::Urgent])),
            80..=84 => Self::GetHost,
            85..=92 => Self::Remove,
            93 | 94 => Self::Flush,
            95 | 96 => Self::Pin { duration_us: rng.pick(&[1_000, 50_000, 5_000_000]) },
            _ => Self::Reserve { len: choose_payload_len(rng), pause_us: choose_pause_us(rng) },
        }
    }

    /// A put with a medium priority and no pause.
    pub(crate) fn put(payload: Payload, ack: AckLevel) -> Self {
        let Payload { version, len } = payload;
        let durable = ack == AckLevel::Durable;
        let requested = RequestedRetention { priority: 50, duration_ms: None, depth: 0 };
        Self::Put { version, len, durable, requested, pause_us: 0 }
    }

    /// Packs the kind and its main arguments into one number for the trace.
    pub(crate) fn trace_code(&self) -> u64 {
        match self {
            Self::Put { version, len, durable, .. } => {
                (u64::from(version.0) << 32) | ((*len as u64) << 1) | u64::from(*durable)
            }
            Self::Get(urgency) => (u64::from(urgency.to_wire()) << 3) | 1,
            Self::GetHost => 2,
            Self::Remove => 3,
            Self::Flush => 4,
            Self::Reserve { .. } => 5,
            Self::Close => 6,
            Self::Pin { duration_us } => (duration_us << 3) | 7,
        }
    }

    /// The name of the kind in the trace.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Put { durable: true, .. } => "put durable",
            Self::Put { .. } => "put",
            Self::Get(_) => "get",
            Self::GetHost => "get_host",
            Self::Remove => "remove",
            Self::Flush => "flush",
            Self::Reserve { .. } => "reserve",
            Self::Close => "close",
            Self::Pin { .. } => "pin",
        }
    }
}

/// Chooses the block for a call. The first four blocks are chosen more often than the others. With `churns`, only two
/// blocks are used, so that their slots on disk are reused all the time.
pub(crate) fn choose_name(rng: &mut Rng, churns: bool) -> BlockName {
    let name_count = if churns { 2 } else { rng.pick(&[4, u64::from(NAMES)]) };
    BlockName(rng.below(name_count) as u32)
}

/// Chooses the timeout of a call.
pub(crate) fn choose_timeout_us(rng: &mut Rng) -> u64 {
    rng.pick(&[0, 500, 5_000, 100_000, 2_000_000, 2_000_000])
}

/// Chooses a payload length: records have one to five sectors, with and without padding.
pub(crate) fn choose_payload_len(rng: &mut Rng) -> usize {
    let sectors: usize = rng.pick(&[1, 1, 2, 2, 2, 3, 5]);
    let padding_bytes = match rng.below(3) {
        0 => 0,
        1 => rng.index(200),
        _ => rng.index(SECTOR_BYTES - RECORD_FOOTER_BYTES - PAYLOAD_BYTES_MIN),
    };
    sectors * SECTOR_BYTES - RECORD_FOOTER_BYTES - padding_bytes
}

/// Chooses how long a caller holds a slot before it puts or frees the slot.
fn choose_pause_us(rng: &mut Rng) -> u64 {
    rng.pick(&[0, 0, 0, 200, 20_000])
}

/// Returns a future that makes `call` on the store with this `deadline`. Nothing happens until the simulation polls it.
pub(crate) fn perform(store: &Store, call: &Call, deadline: Instant) -> CallFuture {
    let store = store.clone();
    let Call { kind, name, .. } = *call;
    match kind {
        CallKind::Put { version, len, durable, requested, pause_us } => Box::pin(async move {
            let mut slot = match store.reserve(len, deadline).await {
                Ok(slot) => slot,
                Err(error) => return CallResult::NoSlot(error),
            };
            fill(&mut slot, name, version);
            sleep(&store, pause_us).await;

            let priority = Priority::new(requested.priority).unwrap_or(Priority::DEFAULT);
            let retention = Retention { priority, duration_ms: requested.duration_ms };
            let meta = PutMeta {
                crc32: crc32fast::hash(&slot),
                retention,
                depth: requested.depth,
                kind: BlockKind::Segment,
            };
            let ack = if durable { AckLevel::Durable } else { AckLevel::Host };
            CallResult::Put(store.put(name.id(), slot, meta, ack, deadline).await)
        }),
        CallKind::Get(urgency) => {
            Box::pin(
                async move { CallResult::Got(store.get_with(&name.id(), urgency, None, deadline).await) },
            )
        }
        CallKind::GetHost => Box::pin(async move { CallResult::GotHost(store.get_host(&name.id())) }),
        CallKind::Remove => Box::pin(async move { CallResult::Removed(store.remove(&name.id()).await) }),
        CallKind::Flush => Box::pin(async move {
            store.flush().await;
            CallResult::Done
        }),
        CallKind::Reserve { len, pause_us } => Box::pin(async move {
            match store.reserve(len, deadline).await {
                Ok(slot) => {
                    sleep(&store, pause_us).await;
                    drop(slot);
                    CallResult::Done
                }
                Err(error) => CallResult::NoSlot(error),
            }
        }),
        CallKind::Pin { duration_us } => Box::pin(async move {
            let pinned = store.pin(&name.id(), Duration::from_micros(duration_us), u64::MAX);
            CallResult::Pinned(pinned.is_ok())
        }),
        CallKind::Close => Box::pin(async move {
            store.close().await;
            CallResult::Done
        }),
    }
}

/// Sleeps on the simulated clock of the store.
async fn sleep(store: &Store, pause_us: u64) {
    if pause_us > 0 {
        let clock = &store.core().clock;
        let until = clock.now() + Duration::from_micros(pause_us);
        // The future never completes, so this waits until the timeout.
        let _ = clock.timeout_at(until, pending::<()>()).await;
    }
}
