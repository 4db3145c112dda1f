//! The node's end of a Unix socket, which the descriptors of a hostile client cannot block.
//!
//! A client can attach descriptors to any bytes. The thread that reads these bytes, or closes the socket with them, also
//! closes the descriptors. That can take for ever: a TCP socket with `SO_LINGER` waits for its peer, and a file of FUSE for
//! its daemon. The node therefore inspects all bytes with `MSG_PEEK` before it reads them, which closes nothing, and leaves
//! everything suspect to the thread of a [`Closer`].
//!
//! *Source*: unix(7), socket(7).

use std::any::Any;
use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use rustix::net::{
    RecvAncillaryBuffer, RecvFlags, ReturnFlags, Shutdown, listen, recv, recvmsg, shutdown, sockopt,
};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

/// Descriptors that may wait for a blocked [`Closer`] before the listener pauses. Each open connection can add a few more.
const UNCLOSED_COUNT_MAX: usize = 256;

/// A thread that closes descriptors. It ends after the last clone of this handle was dropped.
#[derive(Clone)]
pub(super) struct Closer {
    /// [`ClientListener::accept`] bounds this queue.
    queue: mpsc::Sender<Box<dyn Any + Send>>,
    unclosed_count: watch::Sender<usize>,
}

impl Closer {
    fn start() -> io::Result<Self> {
        let (queue, descriptors) = mpsc::channel();
        let closer = Self { queue, unclosed_count: watch::Sender::new(0) };
        let unclosed_count = closer.unclosed_count.clone();
        std::thread::Builder::new().name("hearth-close".to_owned()).spawn(move || {
            for descriptor in descriptors {
                drop(descriptor);
                unclosed_count.send_modify(|count| *count -= 1);
            }
        })?;
        Ok(closer)
    }

    /// Closes `descriptor` without waiting.
    pub(super) fn close(&self, descriptor: impl AsFd + Send + 'static) {
        self.unclosed_count.send_modify(|count| *count += 1);
        self.queue.send(Box::new(descriptor)).expect("the thread runs as long as a handle exists");
    }
}

/// A connected or listening socket in which descriptors of clients may wait. Dropping it ends the connection at once, and
/// never blocks.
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

    /// Waits for the next client. While too many descriptors are left to close, clients are refused, and use the network.
    pub(crate) async fn accept(&self) -> io::Result<ClientSocket> {
        let mut unclosed_count = self.socket.closer.unclosed_count.subscribe();
        if *unclosed_count.borrow() >= UNCLOSED_COUNT_MAX && !self.is_paused.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "fabric: new clients on this host use the network, because a process has sent descriptors that do not \
                 close to the socket; stop that process"
            );
            // An accepted connection could add to the descriptors. With a full backlog, the kernel refuses it at once.
            listen(&self.socket, 0)?;
        }
        let _sender_exists = unclosed_count.wait_for(|count| *count < UNCLOSED_COUNT_MAX).await.is_ok();
        if self.is_paused.swap(false, Ordering::Relaxed) {
            listen(&self.socket, i32::MAX)?;
        }

        let (stream, _) = self.socket.accept().await?;
        let socket = ClientSocket::new(stream, self.socket.closer.clone());
        // `MSG_PEEK` would skip an out-of-band byte, but a read would close its descriptors.
        sockopt::set_socket_oobinline(&socket, true)?;
        Ok(socket)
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
        // Nothing arrives after this call, which fails only if the connection has ended already.
        let _has_ended = shutdown(&socket, Shutdown::Both);
        // Descriptors wait only together with bytes. A listener cannot count the bytes of its waiting connections.
        let is_empty = rustix::io::ioctl_fionread(&socket) == Ok(0);
        if !is_empty {
            self.closer.close(socket);
        }
    }
}
