//! KV cache events from vLLM and SGLang, which publish them over ZMQ or forward them through Hearth's adapter.
//!
//! [`EventMessage`] splits a ZMQ message into its parts, [`EventStream`] puts one publisher's batches in order and requests
//! replays, and [`decode`] reads a batch. The module has no sockets, clock or tasks: the caller passes in messages and the
//! time.
//!
//! The bytes come from any process that can reach the port. The decoder therefore never recurses, and never allocates memory
//! for a length that the input only claims: each list's length is bounded by the bytes it was read from.
//!
//! *Source*: `vllm/distributed/kv_events.py` of vLLM and `sglang/srt/disaggregation/kv_events.py` of SGLang.

mod batch;
mod decode;
mod decode_event;
mod event_layout;
mod message_pack;
mod reorder_buffer;
mod stream;
#[cfg(test)]
mod tests;
mod zmq_message;

pub use batch::{Batch, DropCounts, DropReason, Event, RemovedEvent, SpecKind, StoredEvent, Tokens};
pub use decode::{DecodeError, decode};
pub use stream::{BatchOutcome, ClearReason, EventStream, StreamAction, StreamStats};
pub use zmq_message::{EventMessage, FrameError, replay_request};

use hearth_proto::limits::{CHAIN_BLOCKS_MAX, EVENT_BATCH_BYTES_MAX};

/// Maximum number of blocks in one event.
pub(crate) const EVENT_BLOCKS_MAX: usize = 1 << 18;

const _: () = assert!(CHAIN_BLOCKS_MAX <= EVENT_BLOCKS_MAX && EVENT_BLOCKS_MAX < EVENT_BATCH_BYTES_MAX);
