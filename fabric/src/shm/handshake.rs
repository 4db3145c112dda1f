//! Handshake of shared memory: before the first frame, each end sends a descriptor of its memory over the Unix socket.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Identifies version 1 of the shared memory. No other version is accepted.
const MAGIC: [u8; 8] = *b"HRTHshm\x01";

/// What the other end sends in the handshake.
pub(crate) struct PeerMemory {
    /// The node's arena, or the client's staging memory.
    pub(crate) memory: OwnedFd,
    /// The number of the client's NUMA node, if its host has several.
    pub(crate) numa_node: Option<u32>,
}

/// Sends the descriptor of this end's shared memory to the other end. A client on a host with several NUMA nodes also
/// sends `numa_node`, on which the node is to serve the connection.
pub(crate) async fn send(
    stream: &UnixStream,
    memory: BorrowedFd<'_>,
    numa_node: Option<u32>,
) -> io::Result<()> {
    let mut message = MAGIC.to_vec();
    if let Some(number) = numa_node {
        message.extend_from_slice(&number.to_le_bytes());
    }

    let sent_bytes = stream.async_io(Interest::WRITABLE, || try_send(stream, &message, memory)).await?;
    // A message of a few bytes is not split when the socket is empty.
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

/// Receives the descriptor of the other end, and its NUMA node.
pub(crate) async fn receive(stream: &UnixStream) -> io::Result<PeerMemory> {
    stream.async_io(Interest::READABLE, || try_receive(stream)).await
}

/// Receives the handshake of the other end without waiting: the magic bytes, an optional NUMA node, and the descriptor of
/// its memory. Fails with `WouldBlock` if the handshake has not arrived.
pub(crate) fn try_receive(stream: &UnixStream) -> io::Result<PeerMemory> {
    let mut magic = [0; MAGIC.len()];
    let mut numa_node = [0; size_of::<u32>()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    // A read never continues past a message with a descriptor, so it does not take a frame's bytes for a NUMA node.
    let mut buffers = [IoSliceMut::new(&mut magic), IoSliceMut::new(&mut numa_node)];
    let received = recvmsg(stream, &mut buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let memory = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });

    let has_numa_node = received.bytes == MAGIC.len() + numa_node.len();
    let has_valid_len = has_numa_node || received.bytes == MAGIC.len();
    match memory {
        Some(memory) if has_valid_len && magic == MAGIC => {
            let numa_node = if has_numa_node { Some(u32::from_le_bytes(numa_node)) } else { None };
            Ok(PeerMemory { memory, numa_node })
        }
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the peer shares no memory")),
    }
}
