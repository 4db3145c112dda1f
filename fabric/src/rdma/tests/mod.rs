//! The channel between the two devices of the test lab (`make test SUITE=lab`), r0 and r1, which are the ends of a cable.

mod hostile;

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::panic::Location;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::FutureExt;
use hearth_proto::frame::{BlockStatus, GoodbyeReason, RemoteMemory};
use hearth_proto::limits::STAGING_BYTES;
use hearth_proto::{BlockKey, ClusterId};
use tokio::sync::oneshot;

use super::channel::RdmaChannel;
use super::class::RdmaClass;
use super::connect::{PeerAuthentication, RdmaConnectError, RdmaListener, connect, resolve};
use super::transfers::{ExposedMemory, RdmaTransfers};
use crate::buffer::{BlockBuf, TransitMemory};
use crate::connection::transports::rdma::{RdmaReadHalf, RdmaWriteHalf, split};
use crate::connection::{ReadHalf, TransferMemory, WriteHalf};
use crate::drivers::counters::ProcessCounters;
use crate::drivers::verbs::{ProtectionDomain, VerbsError};
use crate::shm::StagingBuf;
use crate::transport::GetItem;

const CLUSTER: ClusterId = ClusterId([7; 16]);

fn server() -> SocketAddr {
    "10.8.0.2:7401".parse().expect("this is an address")
}

fn client_address() -> SocketAddr {
    "10.8.0.1:0".parse().expect("this is an address")
}

/// The memory of all clients.
static MEMORY: LazyLock<TransferMemory> = LazyLock::new(TransferMemory::default);

async fn connect_client(address: SocketAddr) -> Result<Arc<RdmaChannel>, RdmaConnectError> {
    let id = resolve(address, Some(client_address()), RdmaClass::default()).await?;
    connect(id, MEMORY.device_at(client_address())?.domain(), CLUSTER, PeerAuthentication::Tls).await
}

fn exposed_memory(client: &RdmaChannel) -> ExposedMemory {
    ExposedMemory::new(
        client,
        MEMORY.device_at(client_address()).expect("the client has connected through it"),
        false,
    )
    .expect("the connection is established")
}

/// Returns the staging memory into which a node was asked to write a block.
fn staged(buffer: &mut BlockBuf) -> StagingBuf {
    match buffer.transit().take().map(|slot| slot.into_memory()) {
        Some(TransitMemory::Staged(staged)) => staged,
        other => panic!("{other:?} is no staging memory"),
    }
}

/// Returns staging memory with these bytes, and where a node can access it.
fn offer(exposed_memory: &ExposedMemory, bytes: &[u8]) -> (StagingBuf, RemoteMemory) {
    let mut staged = MEMORY.staging_buf(bytes.len()).expect("staging memory is free");
    staged.as_mut().copy_from_slice(bytes);
    let remote = exposed_memory.remote_payload(staged.as_ref()).expect("staging memory is registered");
    (staged, remote)
}

/// Establishes a connection and returns both ends, each served by a task.
async fn pair(listener: &RdmaListener) -> [(RdmaReadHalf, RdmaWriteHalf); 2] {
    channels(listener).await.map(|channel| split(&channel))
}

async fn channels(listener: &RdmaListener) -> [Arc<RdmaChannel>; 2] {
    let accept = async {
        listener
            .next()
            .await
            .expect("a peer connects")
            .accept(CLUSTER, ProtectionDomain::new)
            .await
            .expect("the connection is accepted")
    };
    let (client, server) = tokio::join!(connect_client(server()), accept);
    let channels = [client.expect("the server is there"), server];
    for channel in &channels {
        tokio::spawn(Arc::clone(channel).run());
    }
    channels
}

fn byte(at: usize) -> u8 {
    (at ^ at >> 8 ^ at >> 16) as u8
}

async fn write_all(output: &RdmaWriteHalf, len: usize) -> io::Result<()> {
    let mut written = 0;
    while written < len {
        let piece: Vec<u8> = (written..len.min(written + 30_000)).map(byte).collect();
        let (head, tail) = piece.split_at(piece.len() / 3);
        match output.try_write_vectored(&[IoSlice::new(head), IoSlice::new(tail)]) {
            Ok(count) => written += count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => output.writable().await?,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Reads to the end of the stream and returns its length.
async fn read_all(input: &RdmaReadHalf) -> io::Result<usize> {
    let (mut first, mut second, mut len) = (vec![0; 777], vec![0; 9_000], 0);
    loop {
        let buffers = &mut [IoSliceMut::new(&mut first), IoSliceMut::new(&mut second)];
        match input.try_read_vectored(buffers) {
            Ok(0) => return Ok(len),
            Ok(count) => {
                let arrived = first.iter().chain(&second).take(count);
                assert!(arrived.zip(len..).all(|(read, at)| *read == byte(at)), "other bytes after {len}");
                len += count;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => input.readable().await?,
            Err(error) => return Err(error),
        }
    }
}

#[tokio::test]
async fn binding_without_a_device_fails() {
    let nowhere = "127.0.0.1:0".parse().expect("this is an address");
    match RdmaListener::bind(nowhere) {
        // If there are devices, none of them has the loopback address.
        Err(VerbsError::Call { call, .. }) => assert_eq!(call, "rdma_bind_addr"),
        Err(error) => println!("{error}"),
        Ok(_) => panic!("loopback has an RDMA device"),
    }
    assert!(matches!(
        connect_client(nowhere).await,
        Err(RdmaConnectError::Verbs(_) | RdmaConnectError::Unreachable(_))
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn bytes_flow_both_ways_until_the_end() {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [(client_in, client_out), (server_in, server_out)] = pair(&listener).await;
    const LEN: usize = 3_000_000;
    let up = async move { write_all(&client_out, LEN).await };
    let down = async move { write_all(&server_out, LEN).await };
    let (up, down, at_server, at_client) = tokio::join!(up, down, read_all(&server_in), read_all(&client_in));
    up.and(down).expect("the connection is established");
    assert_eq!([at_server.expect("it stands"), at_client.expect("it stands")], [LEN, LEN]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn both_halves_detect_a_closed_peer() {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [(client_in, client_out), (server_in, server_out)] = pair(&listener).await;
    drop((server_in, server_out));
    assert_eq!(read_all(&client_in).await.expect("the peer has ended the stream"), 0);
    let noticed = async {
        while write_all(&client_out, 1).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    in_time(noticed).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn refused_connections_get_a_reason() {
    let no_listener = connect_client("10.8.0.2:7499".parse().expect("this is an address")).await;
    assert!(matches!(no_listener, Err(RdmaConnectError::Unreachable(_))), "{:?}", no_listener.err());
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let refuse = async { listener.next().await.expect("a peer connects").refuse(GoodbyeReason::Overloaded) };
    let (refused, ()) = tokio::join!(connect_client(server()), refuse);
    assert!(
        matches!(refused, Err(RdmaConnectError::Refused(GoodbyeReason::Overloaded))),
        "{:?}",
        refused.err()
    );
    let accept = async {
        listener
            .next()
            .await
            .expect("a peer connects")
            .accept(ClusterId([8; 16]), ProtectionDomain::new)
            .await
            .err()
    };
    let (refused, _) = tokio::join!(connect_client(server()), accept);
    assert!(
        matches!(refused, Err(RdmaConnectError::Refused(GoodbyeReason::WrongCluster))),
        "{:?}",
        refused.err()
    );
}

/// A payload that reports when it is dropped.
struct Payload(Vec<u8>, Option<oneshot::Sender<()>>);

impl Payload {
    fn new(len: usize) -> (Self, oneshot::Receiver<()>) {
        let (dropped, was_dropped) = oneshot::channel();
        (Self((0..len).map(byte).collect(), Some(dropped)), was_dropped)
    }
}

impl AsRef<[u8]> for Payload {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        let _receiver_dropped = self.1.take().map(|dropped| dropped.send(()));
    }
}

#[track_caller]
fn in_time<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let at = Location::caller();
    async move {
        let waited = tokio::time::timeout(Duration::from_secs(60), future).await;
        waited.unwrap_or_else(|_| panic!("timeout at {at}"))
    }
}

const LEN: usize = 1_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn transfers_complete_before_the_next_message_arrives() {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, node] = channels(&listener).await;
    let [(client_in, _client_out), (_node_in, node_out)] = [&client, &node].map(split);
    let (exposed_memory, rdma) = (exposed_memory(&client), RdmaTransfers::new(&node));
    assert!(exposed_memory.place(&mut BlockBuf::in_place()).is_none(), "the length of the block is unknown");
    let mut buffer = BlockBuf::in_place().with_len_max(LEN);
    let place = exposed_memory.place(&mut buffer).expect("staging memory is free");
    let (payload, dropped) = Payload::new(LEN);
    assert!(rdma.write_block(payload, place).is_ok());
    write_all(&node_out, 1).await.expect("the connection is established");
    in_time(client_in.readable()).await.expect("the connection is established");
    assert!(staged(&mut buffer).as_ref().iter().enumerate().all(|(at, read)| *read == byte(at)));
    in_time(dropped).await.expect("the device has finished with it");

    let (payload, _) = Payload::new(LEN);
    let (_offered, source) = offer(&exposed_memory, payload.as_ref());
    let slot = in_time(rdma.read_block(vec![0; LEN], source)).await.expect("the connection is established");
    assert!(slot == payload.as_ref());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn a_peer_with_the_right_key_reads_nothing_before_the_memory_is_exposed() {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, node] = channels(&listener).await;
    let _halves = [&client, &node].map(split);
    let (_offered, source) = offer(&exposed_memory(&client), &[7; 100]);
    assert_eq!(in_time(RdmaTransfers::new(&node).read_block(vec![0; 100], source)).await, Ok(vec![7; 100]));

    let [client, stranger] = channels(&listener).await;
    let _halves = [&client, &stranger].map(split);
    let read = in_time(RdmaTransfers::new(&stranger).read_block(vec![0; 100], source)).await;
    assert_eq!(read, Err(BlockStatus::Disconnected));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn gets_wait_for_slots_and_register_nothing() {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, _node] = channels(&listener).await;
    let (exposed_memory, before) = (exposed_memory(&client), ProcessCounters::read());
    let item =
        || GetItem { key: BlockKey([0; 32]), buffer: BlockBuf::in_place().with_len_max(STAGING_BYTES / 4) };
    let (mut first, mut second) = ([item(), item(), item()], [item(), item()]);
    exposed_memory.reserve(&mut first).await;
    let mut reserved = Box::pin(exposed_memory.reserve(&mut second));
    assert!(reserved.as_mut().now_or_never().is_none());
    drop(first);
    reserved.await;
    assert!(exposed_memory.places(&mut second).iter().all(Option::is_some));
    assert_eq!(ProcessCounters::read(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn a_slot_is_withheld_while_its_node_can_write_there() {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, node] = channels(&listener).await;
    let halves = [&client, &node].map(split);
    let mut buffer = BlockBuf::with_capacity(LEN);
    exposed_memory(&client).place(&mut buffer).expect("staging memory is free");
    if let Some(slot) = buffer.transit() {
        slot.expose();
    }
    drop(buffer);
    assert!(MEMORY.free_staging_bytes() <= STAGING_BYTES - LEN);
    drop((halves, client, node));
    assert!(in_time(MEMORY.wait_for_staging_bufs(&[STAGING_BYTES])).await.is_some());
}

/// Has the node write without permission, and verifies that the connection fails and that nothing is written.
async fn write_without_permission(change: impl FnOnce(&mut RemoteMemory)) {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, node] = channels(&listener).await;
    let [(client_in, _client_out), (node_in, node_out)] = [&client, &node].map(split);
    let (staged, mut place) = offer(&exposed_memory(&client), &vec![0; LEN]);
    change(&mut place);
    let (payload, dropped) = Payload::new(LEN);
    assert!(RdmaTransfers::new(&node).write_block(payload, place).is_ok());
    in_time(dropped).await.expect("the lease is returned");
    let refused = in_time(read_all(&node_in)).await.expect_err("the connection has failed");
    assert!(refused.to_string().contains("does not allow"), "{refused}");
    assert!(in_time(write_all(&node_out, 1)).await.is_err());
    let _ended_either_way = in_time(read_all(&client_in)).await;
    assert!(staged.as_ref().iter().all(|byte| *byte == 0), "nothing was written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn a_wrong_key_ends_the_connection() {
    write_without_permission(|place| place.key ^= 0xff).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn memory_of_the_caller_is_not_written() {
    let memory = vec![0_u8; LEN];
    write_without_permission(|place| place.address = memory.as_ptr().addr() as u64).await;
    assert!(memory.iter().all(|byte| *byte == 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn a_failed_queue_pair_returns_every_buffer_once() {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, node] = channels(&listener).await;
    let _halves = [&client, &node].map(split);
    let (exposed_memory, rdma) = (exposed_memory(&client), RdmaTransfers::new(&node));
    let (offered, source) = offer(&exposed_memory, &vec![7; LEN]);
    let mut transfers: Vec<_> = (0..20).map(|_| rdma.read_block(vec![0; LEN], source)).collect();
    let first = transfers.remove(0);
    assert!(in_time(first).await.is_ok());
    node.pair().disconnect();
    let mut failed = 0;
    for transfer in transfers {
        match in_time(transfer).await {
            Ok(slot) => assert!(slot == offered.as_ref()),
            Err(status) => {
                assert_eq!(status, BlockStatus::Disconnected);
                failed += 1;
            }
        }
    }
    assert!(failed > 0, "all were done before the queue pair failed");
}
