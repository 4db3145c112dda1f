//! The channel between the two devices of the test lab (`make test-lab`), r0 and r1, which are the ends of a cable.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::panic::Location;
use std::ptr::NonNull;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_proto::ClusterId;
use hearth_proto::frame::{BlockStatus, GoodbyeReason, RemoteMemory};
use hearth_proto::limits::CLIENT_RECEIVE_BYTES_MAX;
use tokio::sync::oneshot;

use super::channel::RdmaChannel;
use super::connect::{RdmaConnectError, RdmaListener, connect};
use super::transfers::{ExposedMemory, RdmaTransfers};
use crate::buffer::{BlockBuf, EngineBuf};
use crate::connection::transports::rdma::{RdmaReadHalf, RdmaWriteHalf, split};
use crate::connection::{ReadHalf, WriteHalf};
use crate::drivers::verbs::{ProtectionDomain, VerbsError};

const CLUSTER: ClusterId = ClusterId([7; 16]);

fn server() -> SocketAddr {
    "10.8.0.2:7401".parse().expect("this is an address")
}

async fn connect_client(address: SocketAddr) -> Result<Arc<RdmaChannel>, RdmaConnectError> {
    connect(address, Some("10.8.0.1:0".parse().expect("this is an address")), CLUSTER).await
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
    channels.iter().for_each(|channel| drop(tokio::spawn(Arc::clone(channel).run())));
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
    let (exposed_memory, rdma) = (ExposedMemory::new(&client), RdmaTransfers::new(&node));
    assert!(
        exposed_memory.expose_buffer(&mut BlockBuf::in_place()).is_none(),
        "the length of the block is unknown"
    );
    let mut buffer = BlockBuf::in_place().with_len_max(LEN);
    let place = exposed_memory.expose_buffer(&mut buffer).expect("the device registers it");
    let (payload, dropped) = Payload::new(LEN);
    assert!(rdma.write_block(payload, place).is_ok());
    write_all(&node_out, 1).await.expect("the connection is established");
    in_time(client_in.readable()).await.expect("the connection is established");
    assert!(buffer.memory_mut(LEN).iter().enumerate().all(|(at, read)| *read == byte(at)));
    in_time(dropped).await.expect("the device has finished with it");

    let (payload, _) = Payload::new(LEN);
    let offered = Bytes::copy_from_slice(payload.as_ref());
    let source = exposed_memory.expose_payload(1, 0, &offered).expect("the device registers it");
    let slot = in_time(rdma.read_block(vec![0; LEN], source)).await.expect("the connection is established");
    assert!(slot == payload.as_ref());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
#[allow(unsafe_code)] // Creates an `EngineBuf`.
async fn bounce_buffers_are_registered_once_and_reused() {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, _node] = channels(&listener).await;
    let exposed_memory = ExposedMemory::new(&client);
    let mut memory = vec![0; LEN];
    // SAFETY: `EngineBuf::new` needs valid memory that nothing else accesses. The vector outlives the buffer, and is
    // not used otherwise.
    let engine = unsafe { EngineBuf::new(vec![NonNull::from(&mut *memory)]) };
    let open = || {
        let mut buffer = BlockBuf::of_engine(&engine);
        let place = exposed_memory.expose_buffer(&mut buffer).expect("the device registers it");
        (buffer, place)
    };
    let (mut first, place) = open();
    let (second, other) = open();
    assert_ne!(place, other);
    exposed_memory.recycle(first.take_bounce_buffer().expect("a block passes through it"));
    assert_eq!(open().1, place);
    // The node may still write for a get that was abandoned, so that its bounce buffer is not reused.
    drop(second);
    assert_ne!(open().1, other);
    // The bytes that are kept are limited.
    let mut many: Vec<_> = (0..2 * CLIENT_RECEIVE_BYTES_MAX / LEN).map(|_| open()).collect();
    many.iter_mut().for_each(|(buffer, _)| {
        exposed_memory.recycle(buffer.take_bounce_buffer().expect("a block passes through it"));
    });
    assert!((LEN..=CLIENT_RECEIVE_BYTES_MAX).contains(&exposed_memory.spare_bytes()));
    exposed_memory.close();
    assert_eq!(exposed_memory.spare_bytes(), 0);
}

/// Has the node write without permission, and verifies that the connection fails and that nothing is written.
async fn write_without_permission(change: impl FnOnce(&mut BlockBuf, &mut RemoteMemory)) {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, node] = channels(&listener).await;
    let [(client_in, _client_out), (node_in, node_out)] = [&client, &node].map(split);
    let mut buffer = BlockBuf::with_capacity(LEN);
    let mut place = ExposedMemory::new(&client).expose_buffer(&mut buffer).expect("the device registers it");
    change(&mut buffer, &mut place);
    let (payload, dropped) = Payload::new(LEN);
    assert!(RdmaTransfers::new(&node).write_block(payload, place).is_ok());
    in_time(dropped).await.expect("the lease is returned");
    let refused = in_time(read_all(&node_in)).await.expect_err("the connection has failed");
    assert!(refused.to_string().contains("does not allow"), "{refused}");
    assert!(in_time(write_all(&node_out, 1)).await.is_err());
    let _ended_either_way = in_time(read_all(&client_in)).await;
    assert!(buffer.memory_mut(LEN).iter().all(|byte| *byte == 0), "nothing was written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn a_wrong_key_ends_the_connection() {
    write_without_permission(|_, place| place.key ^= 0xff).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn a_block_that_is_longer_than_the_memory_is_not_written() {
    // The last byte would be behind the exposed memory.
    write_without_permission(|_, place| place.address += 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn revoked_memory_is_not_written() {
    write_without_permission(|buffer, _| buffer.revoke_remote_writes()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
#[allow(unsafe_code)] // Reads memory that a device is writing.
async fn memory_revoked_during_a_write_stays_unchanged() {
    const LEN: usize = 32 << 20;
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, node] = channels(&listener).await;
    let [(_client_in, _client_out), (node_in, _node_out)] = [&client, &node].map(split);
    let mut buffer = BlockBuf::with_capacity(LEN);
    let place = ExposedMemory::new(&client).expose_buffer(&mut buffer).expect("the device registers it");
    let (payload, dropped) = Payload::new(LEN);
    assert!(RdmaTransfers::new(&node).write_block(payload, place).is_ok());
    let has_begun = async {
        // SAFETY: `read_volatile` needs a valid address. The buffer has more than two bytes.
        while unsafe { buffer.address().wrapping_add(1).read_volatile() } == 0 {
            tokio::task::yield_now().await;
        }
    };
    in_time(has_begun).await;
    let revoked = buffer.memory_mut(LEN).to_vec();
    assert!(revoked.ends_with(&[0; 1_000]), "the device had finished before");
    in_time(dropped).await.expect("the lease is returned");
    in_time(read_all(&node_in)).await.expect_err("the connection has failed");
    assert!(buffer.memory_mut(LEN) == revoked);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the lab's devices"]
async fn a_failed_queue_pair_returns_every_buffer_once() {
    let listener = RdmaListener::bind(server()).expect("the lab has RDMA");
    let [client, node] = channels(&listener).await;
    let _halves = [&client, &node].map(split);
    let (exposed_memory, rdma) = (ExposedMemory::new(&client), RdmaTransfers::new(&node));
    let offered = Bytes::from(vec![7; LEN]);
    let source = exposed_memory.expose_payload(1, 0, &offered).expect("the device registers it");
    let mut transfers: Vec<_> = (0..20).map(|_| rdma.read_block(vec![0; LEN], source)).collect();
    let first = transfers.remove(0);
    assert!(in_time(first).await.is_ok());
    node.pair().disconnect();
    let mut failed = 0;
    for transfer in transfers {
        match in_time(transfer).await {
            Ok(slot) => assert!(slot == offered),
            Err(status) => {
                assert_eq!(status, BlockStatus::Disconnected);
                failed += 1;
            }
        }
    }
    assert!(failed > 0, "all were done before the queue pair failed");
}
