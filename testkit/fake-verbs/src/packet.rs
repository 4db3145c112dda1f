//! NIC work requests, and the packets between two NICs.
//!
//! The peer responds to a queue pair's requests in order, each with one [`Packet::Acknowledge`].

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// What one NIC sends to another.
#[derive(Serialize, Deserialize)]
pub(crate) enum Packet {
    Connect(ConnectionRequest),
    /// The listener accepts the connection, with this private data and these options of ECE.
    Accept(Vec<u8>, Option<u32>),
    /// The listener refuses the connection, with this private data.
    Reject(Vec<u8>),
    /// The end that connects has received the acceptance.
    Ready,
    Send {
        immediate: u32,
        bytes: Vec<u8>,
    },
    Write {
        target: Span,
        bytes: Vec<u8>,
    },
    Read {
        source: Span,
    },
    /// The result of the oldest request, with the bytes of a read.
    Acknowledge {
        status: u32,
        bytes: Vec<u8>,
    },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ConnectionRequest {
    pub(crate) from: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) class: PacketClass,
    pub(crate) ece: Option<u32>,
    pub(crate) private_data: Vec<u8>,
}

/// Work for the sending thread.
pub(crate) enum Outgoing {
    Packet(Packet),
    /// A request's memory is read only when the request reaches the head of the queue.
    Request(SendRequest),
}

/// The class of a connection's packets. The end that connects chooses it for both directions.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct PacketClass {
    pub(crate) traffic_class: u8,
    pub(crate) service_level: u8,
}

/// Memory that a work request names.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(crate) address: u64,
    pub(crate) len: u32,
    pub(crate) key: u32,
}

/// A work request in the receive queue.
#[derive(Clone, Copy)]
pub(crate) struct ReceiveRequest {
    pub(crate) request_id: u64,
    pub(crate) target: Span,
}

/// A work request in the send queue.
#[derive(Clone, Copy)]
pub(crate) struct SendRequest {
    pub(crate) request_id: u64,
    pub(crate) local: Span,
    pub(crate) operation: Operation,
}

/// What a [`SendRequest`] does with its local memory. The spans are memory of the peer.
#[derive(Clone, Copy)]
pub(crate) enum Operation {
    Send { immediate: u32 },
    Write(Span),
    Read(Span),
}
