//! The messages of shared memory on the Unix socket, apart from frames and from TLS.
//!
//! ```text
//! client                                  node
//!   ├─ preface: magic, NUMA node ──────────►│
//!   │◄──────── TLS, Hello, HelloAck ───────►│
//!   ├─ magic, descriptor of its staging ───►│
//!   │◄─ magic, descriptor of the leases ────┤
//! ```
//!
//! A descriptor follows the authentication of its receiver. Its sender has waited for the previous message, so that no read
//! of frames can take the descriptor by accident.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::UnixStream;

/// Identifies version 1 of the shared memory. No other version is accepted.
const MAGIC: [u8; 8] = *b"HRTHshm\x01";
/// The NUMA node in the preface of a client whose host has only one.
const NO_NUMA_NODE: u32 = u32::MAX;

/// Sends the first bytes of a client. `numa_node` is where the node is to serve the connection.
pub(crate) async fn send_preface(stream: &UnixStream, numa_node: Option<u32>) -> io::Result<()> {
    let mut message = MAGIC.to_vec();
    message.extend_from_slice(&numa_node.unwrap_or(NO_NUMA_NODE).to_le_bytes());
    let send = || Ok(rustix::net::send(stream, &message, SendFlags::NOSIGNAL)?);
    let sent_bytes = stream.async_io(Interest::WRITABLE, send).await?;
    check_whole(sent_bytes, &message)
}

/// Receives the first bytes of a client, and returns its NUMA node if its host has several.
pub(crate) async fn receive_preface(stream: &mut UnixStream) -> io::Result<Option<u32>> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    if magic != MAGIC {
        return Err(no_memory());
    }
    let numa_node = stream.read_u32_le().await?;
    Ok(if numa_node == NO_NUMA_NODE { None } else { Some(numa_node) })
}

/// Sends the descriptor of this end's shared memory to the other end.
pub(super) async fn send_memory(stream: &UnixStream, memory: BorrowedFd<'_>) -> io::Result<()> {
    let sent_bytes = stream.async_io(Interest::WRITABLE, || try_send(stream, &MAGIC, memory)).await?;
    check_whole(sent_bytes, &MAGIC)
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

/// Receives the descriptor of the other end's memory.
pub(super) async fn receive_memory(stream: &UnixStream) -> io::Result<OwnedFd> {
    stream.async_io(Interest::READABLE, || try_receive_memory(stream)).await
}

/// Receives the descriptor of the other end's memory without waiting. Fails with `WouldBlock` if it has not arrived.
pub(super) fn try_receive_memory(stream: &UnixStream) -> io::Result<OwnedFd> {
    let mut magic = [0; MAGIC.len()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(stream, &mut [IoSliceMut::new(&mut magic)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let memory = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    match memory {
        Some(memory) if magic == MAGIC => Ok(memory),
        _ => Err(no_memory()),
    }
}

fn no_memory() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the peer shares no memory")
}
