//! The node side of a Unix socket, which a hostile client's descriptors cannot block.
//!
//! A client can attach descriptors to any bytes. The thread that reads these bytes, or closes the socket with them, also
//! closes the descriptors, which can take forever. The node therefore inspects all bytes with `MSG_PEEK` before it reads
//! them, which closes nothing, and leaves everything suspect to the [`Closer`].
//!
//! *Source*: unix(7).

use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::net::{
    RecvAncillaryBuffer, RecvFlags, ReturnFlags, Shutdown, listen, recv, recvmsg, shutdown, sockopt,
};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};

use super::closer::Closer;

/// Descriptors that may wait for the [`Closer`] before the listener pauses. Each open connection can add a few more.
const UNCLOSED_COUNT_MAX: usize = 256;

/// A connected or listening socket that may hold queued client descriptors. Dropping it closes the connection immediately,
/// and never blocks.
pub(crate) struct ClientSocket<T: AsFd + Send + 'static = UnixStream> {
    /// `None` only while the socket is dropped or moved.
    socket: Option<T>,
    closer: Closer,
}

impl<T: AsFd + Send + 'static> ClientSocket<T> {
    fn new(socket: T, closer: Closer) -> Self {
        Self { socket: Some(socket), closer }
    }

    pub(super) fn closer(&self) -> &Closer {
        &self.closer
    }
}

/// A listener whose connections are [`ClientSocket`]s.
pub(crate) struct ClientListener {
    socket: ClientSocket<UnixListener>,
    is_paused: AtomicBool,
}

impl ClientListener {
    /// Takes over `listener`, and starts its [`Closer`].
    pub(crate) fn new(listener: UnixListener) -> io::Result<Self> {
        Ok(Self { socket: ClientSocket::new(listener, Closer::start()?), is_paused: AtomicBool::new(false) })
    }

    /// Waits for the next client, and keeps the [`Closer`] going meanwhile.
    pub(crate) async fn accept(&self) -> io::Result<ClientSocket> {
        let closer = &self.socket.closer;
        loop {
            let is_paused = closer.unclosed_count() >= UNCLOSED_COUNT_MAX;
            self.set_paused(is_paused)?;
            tokio::select! {
                () = closer.interrupt_slow_close() => {}
                accepted = self.socket.accept(), if !is_paused => {
                    let socket = ClientSocket::new(accepted?.0, closer.clone());
                    // `MSG_PEEK` would skip an out-of-band byte, but a read would close its descriptors.
                    sockopt::set_socket_oobinline(&socket, true)?;
                    return Ok(socket);
                }
            }
        }
    }

    /// Shortens the backlog during a pause. The kernel then refuses clients immediately, so that they use the network.
    fn set_paused(&self, is_paused: bool) -> io::Result<()> {
        let was_paused = self.is_paused.swap(is_paused, Ordering::Relaxed);
        if is_paused && !was_paused {
            tracing::warn!(
                "fabric: new clients on this host use the network, because a process sends descriptors that are slow to \
                 close to the socket; stop that process"
            );
            listen(&self.socket, 0)?;
        } else if was_paused && !is_paused {
            listen(&self.socket, i32::MAX)?;
        }
        Ok(())
    }
}

impl ClientSocket {
    /// Registers the socket with the current runtime, instead of the one that has accepted it.
    pub(crate) fn move_to_current_runtime(mut self) -> io::Result<Self> {
        let stream = self.socket.take().expect("the socket is open");
        self.socket = Some(UnixStream::from_std(stream.into_std()?)?);
        Ok(self)
    }

    /// Reads the available bytes, as many as fit.
    ///
    /// *Errors*: `WouldBlock` if there are none, and `InvalidData` if a descriptor is attached to them.
    pub(crate) fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.try_peek(buffer, &mut RecvAncillaryBuffer::default())?;
        self.consume(&mut buffer[..len])?;
        Ok(len)
    }

    /// Copies the available bytes to `buffer`, and duplicates of their descriptors to `control`. Both stay in the socket.
    ///
    /// *Errors*: `WouldBlock` if there are no bytes, and `InvalidData` if `control` has no space for all descriptors.
    pub(super) fn try_peek(
        &self,
        buffer: &mut [u8],
        control: &mut RecvAncillaryBuffer<'_>,
    ) -> io::Result<usize> {
        let flags = RecvFlags::PEEK | RecvFlags::CMSG_CLOEXEC;
        let peek = || Ok(recvmsg(self, &mut [IoSliceMut::new(buffer)], control, flags)?);
        let message = self.try_io(Interest::READABLE, peek)?;
        if message.flags.contains(ReturnFlags::CTRUNC) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the client has sent unexpected descriptors",
            ));
        }
        Ok(message.bytes)
    }

    /// Removes the bytes from the socket that [`Self::try_peek`] has copied to `peeked`.
    pub(super) fn consume(&self, peeked: &mut [u8]) -> io::Result<()> {
        if peeked.is_empty() {
            return Ok(());
        }
        let (len, _) = recv(self, &mut *peeked, RecvFlags::empty())?;
        if len != peeked.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }
}

impl<T: AsFd + Send + 'static> std::ops::Deref for ClientSocket<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.socket.as_ref().expect("the socket is open")
    }
}

impl std::borrow::Borrow<UnixStream> for ClientSocket {
    fn borrow(&self) -> &UnixStream {
        self
    }
}

impl<T: AsFd + Send + 'static> AsFd for ClientSocket<T> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        (**self).as_fd()
    }
}

impl<T: AsFd + Send + 'static> Drop for ClientSocket<T> {
    fn drop(&mut self) {
        let Some(socket) = self.socket.take() else { return };
        // Nothing arrives after this call, which fails only if the connection is already closed.
        let _has_ended = shutdown(&socket, Shutdown::Both);
        // Descriptors wait only together with bytes. A listener cannot count the bytes of its waiting connections.
        let is_empty = rustix::io::ioctl_fionread(&socket) == Ok(0);
        if !is_empty {
            self.closer.close(socket);
        }
    }
}
