//! The two halves of a byte stream that carries frames, in order and without loss.

pub(super) mod parallel;
pub(super) mod tls;

use std::future::Future;
use std::io::{self, IoSlice, IoSliceMut};

use tokio::net::tcp;

/// A stream's read half. It fails with `WouldBlock` if no data is available; zero bytes mean end of stream.
pub(crate) trait ReadHalf: Send + Sync + 'static {
    /// Reads the available bytes, as many as fit.
    fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize>;

    /// Waits until there may be data.
    ///
    /// *Cancel safety*: nothing is read.
    fn readable(&self) -> impl Future<Output = io::Result<()>> + Send;

    /// Reads the available bytes, as many as fit.
    fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.try_read_vectored(&mut [IoSliceMut::new(buffer)])
    }
}

/// A stream's write half. It fails with `WouldBlock` if it cannot accept data now. Dropping it closes the stream.
pub(crate) trait WriteHalf: Send + Sync + 'static {
    /// Writes as many bytes as the stream accepts without waiting, and returns the count.
    ///
    /// After `WouldBlock`, the next call must start with the same bytes, because TLS may have encrypted them already.
    fn try_write_vectored(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize>;

    /// Waits until the stream may accept data.
    ///
    /// *Cancel safety*: nothing is written.
    fn writable(&self) -> impl Future<Output = io::Result<()>> + Send;
}

impl ReadHalf for tcp::OwnedReadHalf {
    fn try_read_vectored(&self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        self.try_read_vectored(buffers)
    }

    async fn readable(&self) -> io::Result<()> {
        self.readable().await
    }
}

impl WriteHalf for tcp::OwnedWriteHalf {
    fn try_write_vectored(&self, bytes: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_write_vectored(bytes)
    }

    async fn writable(&self) -> io::Result<()> {
        self.writable().await
    }
}
