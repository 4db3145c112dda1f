//! The physical limit for RDMA: writes between registered buffers, without frames, a store or checksums.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::ClusterId;
use hearth_proto::limits::STAGING_BYTES;

use super::{RdmaClass, RdmaListener, RdmaTransfers, RegisteredDevice, connect, resolve};
use crate::drivers::verbs::Access;
use crate::shm::StagingMemory;

/// Writes that are in flight at a time.
const WRITES_IN_FLIGHT: usize = 4;

/// Measures `count` writes of `len` bytes, at most 64 MiB, from the device with the local address `address` to memory of the
/// host, over a connection within this process. The port must be free.
///
/// # Errors
/// The host has no RDMA device at that address, or the connection fails.
pub async fn measure_rdma_writes(address: SocketAddr, len: usize, count: usize) -> io::Result<Duration> {
    let (listener, staging) = (RdmaListener::bind(address)?, StagingMemory::new(STAGING_BYTES)?);
    // The system has no routes for GIDs.
    let source = address.is_ipv6().then(|| SocketAddr::new(address.ip(), 0));
    let id = resolve(address, source, RdmaClass::default()).await.map_err(io::Error::other)?;
    let mut device = RegisteredDevice::open(id.local_address().unwrap_or(address))?;
    device.add_staging(Arc::clone(&staging))?;
    let target = staging.try_allocate(len).ok_or(io::ErrorKind::InvalidInput)?;
    let place = device.remote_bytes(target.as_ref()).expect("the staging memory is registered");
    let source = Bytes::from(vec![7; len]);
    let addresses = source.as_ptr().addr()..source.as_ptr().addr() + len;
    let accept = async {
        let domain = |id: &_| listener.domain(id, |domain| domain.set_arena(addresses, Access::Write));
        listener.next().await?.accept(ClusterId::default(), domain).await
    };
    let connected = tokio::try_join!(connect(id, device.domain(), ClusterId::default()), accept);
    let (reader, writer) = connected.map_err(io::Error::other)?;
    let write = async {
        let (transfers, mut began) = (RdmaTransfers::new(&writer), Instant::now());
        // The first round registers the source.
        for count in [1, count] {
            began = Instant::now();
            let in_flight = Arc::new(());
            for number in 0..=count {
                // Each write holds a reference until it is complete.
                while Arc::strong_count(&in_flight) > if number < count { WRITES_IN_FLIGHT } else { 1 } {
                    transfers.wait_for_write().await;
                }
                if number < count {
                    let payload =
                        CountedPayload { bytes: source.clone(), _in_flight: Arc::clone(&in_flight) };
                    transfers.write_block(payload, place).map_err(|_| io::ErrorKind::OutOfMemory)?;
                }
            }
        }
        Ok(began.elapsed())
    };
    tokio::select! {
        biased;
        () = Arc::clone(&reader).run() => Err(io::ErrorKind::ConnectionReset.into()),
        () = Arc::clone(&writer).run() => Err(io::ErrorKind::ConnectionReset.into()),
        written = write => written,
    }
}

struct CountedPayload {
    bytes: Bytes,
    _in_flight: Arc<()>,
}

impl AsRef<[u8]> for CountedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
