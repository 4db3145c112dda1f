//! Threads that transfer block data. They have a dedicated runtime, so that a lookup or a Raft message never waits behind a
//! large transfer (INV-BOUND: control traffic still flows).

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::path::Path;
use std::sync::Arc;

use hearth_cluster::NodeAddresses;
use hearth_fabric::{ConnectionTimeouts, RdmaListener, SocketFile};
use hearth_store::NumaNode;
use tokio::net::{TcpListener, UnixListener};
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;

use super::block_service::StoreService;
use super::threads::ThreadPool;
use super::{NodeError, listener_failed};

/// The threads of the block service.
pub(crate) struct DataPlane {
    /// The threads that run on any processor.
    threads: ThreadPool,
    /// The threads of each NUMA node, by its number.
    numa_threads: BTreeMap<u32, ThreadPool>,
}

impl DataPlane {
    /// Starts the threads that transfer blocks: a general pool, and on a host with several NUMA nodes one more pool on
    /// the processors of each.
    pub(crate) fn start() -> Result<Self, NodeError> {
        let mut numa_threads = BTreeMap::new();
        for node in NumaNode::detect() {
            let numa_node = node.number;
            tracing::info!(
                numa_node,
                cpus = node.cpus.len(),
                "clients on a NUMA node are served by its processors"
            );
            let name = format!("hearth-data-{numa_node}");
            let threads = ThreadPool::start_on(&name, node).map_err(block_service_failed)?;
            numa_threads.insert(numa_node, threads);
        }
        let threads = ThreadPool::start("hearth-data", None).map_err(block_service_failed)?;
        Ok(Self { threads, numa_threads })
    }

    /// Returns the runtime of each NUMA node, by the node's number. The map is empty on a host with a single NUMA node.
    pub(crate) fn numa_runtimes(&self) -> BTreeMap<u32, Handle> {
        self.numa_threads.iter().map(|(number, threads)| (*number, threads.handle().clone())).collect()
    }

    /// Starts serving blocks over TCP, on the data plane threads. The service runs until `stop` is cancelled, whether or not
    /// the returned future is polled. That future completes when all requests have drained.
    pub(crate) fn serve(
        &self,
        listener: TcpListener,
        blocks: Arc<StoreService>,
        stop: CancellationToken,
    ) -> Result<impl Future<Output = Result<(), JoinError>> + use<>, NodeError> {
        let listener = self.adopt(listener)?;
        Ok(self.spawn(hearth_fabric::serve_tcp(listener, blocks, stop)))
    }

    /// Moves a listener from the runtime that has created it to the runtime of the data plane. A socket's events are
    /// delivered by the runtime that has registered it, and they must not wait for other work.
    fn adopt(&self, listener: TcpListener) -> Result<TcpListener, NodeError> {
        let listener = listener.into_std().map_err(block_service_failed)?;
        let _runtime = self.threads.handle().enter();
        TcpListener::from_std(listener).map_err(block_service_failed)
    }

    /// Creates a Unix socket in `dir`, and starts serving blocks through shared memory to clients on this host until `stop`
    /// is cancelled. The returned future completes when the service stops. The socket is named after the block service's
    /// advertised address, so that clients can find it.
    pub(crate) fn serve_shm(
        &self,
        dir: &Path,
        addresses: &NodeAddresses,
        blocks: Arc<StoreService>,
        stop: CancellationToken,
    ) -> io::Result<impl Future<Output = Result<(), JoinError>> + use<>> {
        let runtime = self.threads.handle();
        let (file, listener) = SocketFile::bind(dir, &addresses.data, &addresses.control)?;
        let _runtime = runtime.enter();
        let listener = UnixListener::from_std(listener)?;
        Ok(runtime.spawn(async move {
            hearth_fabric::serve_shm(listener, blocks, stop, ConnectionTimeouts::default()).await;
            // The socket's file has to exist for as long as the service runs.
            drop(file);
        }))
    }

    /// Starts serving blocks over RDMA until `stop` is cancelled. The returned future completes when all requests have
    /// drained.
    pub(crate) fn serve_rdma(
        &self,
        listener: RdmaListener,
        blocks: Arc<StoreService>,
        stop: CancellationToken,
    ) -> impl Future<Output = Result<(), JoinError>> + use<> {
        self.spawn(hearth_fabric::serve_rdma(listener, blocks, stop, ConnectionTimeouts::default()))
    }

    /// Starts a task on the threads of the data plane, for other work that transfers blocks.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.threads.handle().spawn(work)
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.threads.handle()
    }

    /// Waits until the threads have exited and everything that they own is dropped.
    pub(crate) async fn stop(&mut self) {
        self.threads.stop().await;
        for threads in self.numa_threads.values_mut() {
            threads.stop().await;
        }
    }
}

fn block_service_failed(error: io::Error) -> NodeError {
    listener_failed("block", &error)
}
