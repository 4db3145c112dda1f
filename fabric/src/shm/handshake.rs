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

/// Sends a descriptor to the other end. A client on a host with several NUMA nodes adds the number of its own.
pub(crate) async fn send(
    stream: &UnixStream,
    memory: BorrowedFd<'_>,
    numa_node: Option<u32>,
) -> io::Result<()> {
    let message: Vec<u8> =
        MAGIC.into_iter().chain(numa_node.into_iter().flat_map(u32::to_le_bytes)).collect();
    let sent = stream
        .async_io(Interest::WRITABLE, || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            let memory = [memory];
            if !control.push(SendAncillaryMessage::ScmRights(&memory)) {
                return Err(io::Error::other("the control buffer has no space for a descriptor"));
            }
            Ok(sendmsg(stream, &[IoSlice::new(&message)], &mut control, SendFlags::NOSIGNAL)?)
        })
        .await?;
    // A message of a few bytes is not split when the socket is empty.
    if sent == message.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// Receives the descriptor of the other end, and its NUMA node. A read never continues past a message with a descriptor.
pub(crate) async fn receive(stream: &UnixStream) -> io::Result<(OwnedFd, Option<u32>)> {
    stream
        .async_io(Interest::READABLE, || {
            let (mut magic, mut numa_node) = ([0; MAGIC.len()], [0; 4]);
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let mut buffers = [IoSliceMut::new(&mut magic), IoSliceMut::new(&mut numa_node)];
            let received = recvmsg(stream, &mut buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?;
            let memory = control.drain().find_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut given) => given.next(),
                _ => None,
            });
            match memory {
                Some(memory) if received.bytes == MAGIC.len() && magic == MAGIC => Ok((memory, None)),
                Some(memory) if received.bytes == MAGIC.len() + numa_node.len() && magic == MAGIC => {
                    Ok((memory, Some(u32::from_le_bytes(numa_node))))
                }
                _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the peer shares no memory")),
            }
        })
        .await
}
