//! Shared memory setup messages on the Unix socket, outside frames and TLS.
//!
//! ```text
//! client                                  node
//!   ├─ preface: magic, NUMA node ──────────►│
//!   │◄──────── TLS, Hello, HelloAck ───────►│
//!   ├─ magic, descriptor of its staging ───►│
//!   │◄─ magic, its arena or bounce buffer ──┤
//! ```
//!
//! A descriptor is sent only after its receiver has authenticated. The sender has waited for the previous message, so that no
//! frame read can consume the descriptor by accident.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::io::Interest;
use tokio::net::UnixStream;

use super::client_socket::ClientSocket;
use super::closer::ClientFile;

/// Identifies version 1 of the shared memory. No other version is accepted.
const MAGIC: [u8; 8] = *b"HRTHshm\x01";
/// Takes the place of [`MAGIC`] in the message with a bounce buffer.
const BOUNCE_MAGIC: [u8; 8] = *b"HRTHbnc\x01";
/// The NUMA node in the preface of a client whose host has only one.
const NO_NUMA_NODE: u32 = u32::MAX;

/// The memory in which a node leases blocks to a client.
pub(super) enum NodeMemory {
    Arena(OwnedFd),
    BounceBuffer(OwnedFd),
}

/// Sends the first bytes of a client. `numa_node` is where the node is to serve the connection.
pub(crate) async fn send_preface(stream: &UnixStream, numa_node: Option<u32>) -> io::Result<()> {
    let mut message = MAGIC.to_vec();
    message.extend_from_slice(&numa_node.unwrap_or(NO_NUMA_NODE).to_le_bytes());
    let send = || Ok(rustix::net::send(stream, &message, SendFlags::NOSIGNAL)?);
    let sent_bytes = stream.async_io(Interest::WRITABLE, send).await?;
    check_whole(sent_bytes, &message)
}

/// Receives the first bytes of a client, and returns its NUMA node if its host has several.
pub(crate) async fn receive_preface(socket: &ClientSocket) -> io::Result<Option<u32>> {
    let mut preface = [0; MAGIC.len() + size_of::<u32>()];
    let mut len = 0;
    while len < preface.len() {
        match socket.try_read(&mut preface[len..]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => len += count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => socket.readable().await?,
            Err(error) => return Err(error),
        }
    }

    let [magic @ .., b0, b1, b2, b3] = preface;
    if magic != MAGIC {
        return Err(no_memory());
    }
    let numa_node = u32::from_le_bytes([b0, b1, b2, b3]);
    Ok(if numa_node == NO_NUMA_NODE { None } else { Some(numa_node) })
}

/// Sends the descriptor for a client's staging memory or a node's arena to the peer.
pub(super) async fn send_memory(stream: &UnixStream, memory: BorrowedFd<'_>) -> io::Result<()> {
    let sent_bytes = stream.async_io(Interest::WRITABLE, || try_send(stream, &MAGIC, memory)).await?;
    check_whole(sent_bytes, &MAGIC)
}

/// Sends the descriptor of a bounce buffer to a client.
pub(super) async fn send_bounce_buffer(stream: &UnixStream, memory: BorrowedFd<'_>) -> io::Result<()> {
    let sent_bytes = stream.async_io(Interest::WRITABLE, || try_send(stream, &BOUNCE_MAGIC, memory)).await?;
    check_whole(sent_bytes, &BOUNCE_MAGIC)
}

/// Verifies that a message was not split, which an empty socket does not do to a few bytes.
fn check_whole(sent_bytes: usize, message: &[u8]) -> io::Result<()> {
    if sent_bytes != message.len() {
        return Err(io::ErrorKind::WriteZero.into());
    }
    Ok(())
}

/// Sends `message` with a descriptor, without waiting, and returns how many bytes the socket took.
fn try_send(stream: &UnixStream, message: &[u8], memory: BorrowedFd<'_>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptors = [memory];
    let has_space = control.push(SendAncillaryMessage::ScmRights(&descriptors));
    if !has_space {
        return Err(io::Error::other("the control buffer has no space for a descriptor"));
    }
    Ok(sendmsg(stream, &[IoSlice::new(message)], &mut control, SendFlags::NOSIGNAL)?)
}

/// Receives a client's staging memory descriptor.
///
/// *Errors*: `InvalidData` unless the client sends exactly one descriptor and it refers to shared memory. Reading or closing
/// any other file might block forever.
pub(super) async fn receive_client_memory(socket: &ClientSocket) -> io::Result<ClientFile> {
    loop {
        match try_receive_client_memory(socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => socket.readable().await?,
            result => return result,
        }
    }
}

fn try_receive_client_memory(socket: &ClientSocket) -> io::Result<ClientFile> {
    let mut magic = [0; MAGIC.len()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let peeked = socket.try_peek(&mut magic, &mut control);
    let descriptors = take_descriptors(&mut control).into_iter();
    let mut files: Vec<_> =
        descriptors.map(|descriptor| ClientFile::new(descriptor, socket.closer())).collect();
    peeked?;

    // Only shared memory has seals.
    let is_memory = matches!(&files[..], [memory] if rustix::fs::fcntl_get_seals(memory).is_ok());
    if magic != MAGIC || !is_memory {
        return Err(no_memory());
    }
    socket.consume(&mut magic)?;
    Ok(files.remove(0))
}

/// Receives the descriptor of an authenticated node without waiting. Fails with `WouldBlock` if it has not arrived.
pub(super) fn try_receive_node_memory(stream: &UnixStream) -> io::Result<NodeMemory> {
    let mut magic = [0; MAGIC.len()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(stream, &mut [IoSliceMut::new(&mut magic)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    match (magic, take_descriptors(&mut control).pop()) {
        (MAGIC, Some(memory)) => Ok(NodeMemory::Arena(memory)),
        (BOUNCE_MAGIC, Some(memory)) => Ok(NodeMemory::BounceBuffer(memory)),
        _ => Err(no_memory()),
    }
}

fn take_descriptors(control: &mut RecvAncillaryBuffer<'_>) -> Vec<OwnedFd> {
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }
    descriptors
}

fn no_memory() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the peer shares no memory")
}
