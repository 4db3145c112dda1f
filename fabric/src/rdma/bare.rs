//! The physical limit for RDMA: writes between registered buffers, without frames, a store or checksums.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::ClusterId;
use hearth_proto::frame::RemoteMemory;
use hearth_proto::limits::STAGING_BYTES;

use super::{PeerAuthentication, RdmaClass, RdmaListener, RdmaTransfers, RegisteredDevice, connect, resolve};
use crate::drivers::verbs::Access;
use crate::shm::StagingMemory;

/// Writes that are in flight at a time.
const WRITES_IN_FLIGHT: usize = 4;

/// Returns the time for `count` RDMA writes of `len` bytes each, at most 64 MiB, into host memory. Benchmarks use it as the
/// device's physical limit. Both endpoints are in this process, and one listens at the local address `address`, whose port
/// must be free.
///
/// # Errors
/// The host has no RDMA device at that address, or the connection fails.
pub async fn measure_rdma_writes(address: SocketAddr, len: usize, count: usize) -> io::Result<Duration> {
    let listener = RdmaListener::bind(address)?;
    let staging = StagingMemory::new(STAGING_BYTES)?;

    // The connecting side is written to, as a client is. The system has no routes for GIDs, so a GID needs a source.
    let local_address = if address.is_ipv6() { Some(SocketAddr::new(address.ip(), 0)) } else { None };
    let id = resolve(address, local_address, RdmaClass::default()).await.map_err(io::Error::other)?;
    let mut device = RegisteredDevice::open(id.local_address().unwrap_or(address))?;
    device.add_staging(Arc::clone(&staging))?;
    let target = staging.try_allocate(len).ok_or(io::ErrorKind::InvalidInput)?;
    let place = device.remote_bytes(target.as_ref()).expect("the staging memory is registered");

    // The accepting side writes from its arena, as a node does.
    let source = Bytes::from(vec![7; len]);
    let source_start = source.as_ptr().addr();
    let arena = source_start..source_start + len;
    let accept = async {
        let request = listener.next().await?;
        let listener = listener.clone();
        let accepting = request.accept(ClusterId::default(), move |id| {
            listener.domain(id, |domain| domain.set_arena(arena, Access::Write))
        });
        accepting.await
    };
    let connecting = connect(id, device.domain(), ClusterId::default(), PeerAuthentication::None);
    let connected = tokio::try_join!(connecting, accept);
    let (reader, writer) = connected.map_err(io::Error::other)?;
    reader.pair().allow_peer_access()?;

    let measure = async {
        let transfers = RdmaTransfers::new(&writer);
        // The first write registers the source, and is not measured.
        write_repeatedly(&transfers, &source, place, 1).await?;
        let began = Instant::now();
        write_repeatedly(&transfers, &source, place, count).await?;
        Ok(began.elapsed())
    };
    tokio::select! {
        biased;
        () = Arc::clone(&reader).run() => Err(io::ErrorKind::ConnectionReset.into()),
        () = Arc::clone(&writer).run() => Err(io::ErrorKind::ConnectionReset.into()),
        measured = measure => measured,
    }
}

/// Writes `source` to `place` `count` times, and waits until all writes are complete.
async fn write_repeatedly(
    transfers: &RdmaTransfers,
    source: &Bytes,
    place: RemoteMemory,
    count: usize,
) -> io::Result<()> {
    let counter = WriteCounter::default();
    for _ in 0..count {
        while counter.writes_in_flight() >= WRITES_IN_FLIGHT {
            transfers.wait_for_write().await;
        }
        let payload = CountedPayload { bytes: source.clone(), _counter: counter.clone() };
        transfers.write_block(payload, place).map_err(|_| io::ErrorKind::OutOfMemory)?;
    }

    while counter.writes_in_flight() > 0 {
        transfers.wait_for_write().await;
    }
    Ok(())
}

/// Counts the writes in flight, each of which holds a clone.
#[derive(Clone, Default)]
struct WriteCounter(Arc<()>);

impl WriteCounter {
    /// Returns the number of clones besides this one.
    fn writes_in_flight(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// The payload of a write, which counts as in flight until this is dropped.
struct CountedPayload {
    bytes: Bytes,
    _counter: WriteCounter,
}

impl AsRef<[u8]> for CountedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
