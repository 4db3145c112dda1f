//! A pool that concurrent calls share, with the tasks that open extra connections and close idle ones.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::{ConnectionLease, ConnectionPool, PooledConnection, TransferSpec, TransportEndpoint};
use crate::connection::Connection;
use crate::rdma::RdmaRoute;

/// The connections to one node. Dropping the pool cancels its tasks.
pub struct SharedPool {
    state: Arc<PoolState>,
    tcp_connections_max: usize,
    /// The tasks that each open or close one connection.
    tasks: Mutex<JoinSet<()>>,
}

#[derive(Default)]
struct PoolState {
    pool: Mutex<ConnectionPool>,
    /// A function that also locks `pool` takes that lock first.
    growth: Mutex<PoolGrowth>,
    attempt_ended: Notify,
}

/// The attempts to open extra TCP connections.
#[derive(Default)]
struct PoolGrowth {
    connecting_count: usize,
    /// The start of the oldest attempt since there was none.
    started_at: Option<Instant>,
    /// No attempt starts before this time, so that calls do not keep connecting to a node at its connection limit.
    paused_until: Option<Instant>,
}

impl SharedPool {
    /// Creates an empty pool that grows to at most `tcp_connections_max` TCP connections.
    pub fn new(tcp_connections_max: usize) -> Self {
        Self { state: Arc::default(), tcp_connections_max, tasks: Mutex::default() }
    }

    /// Locks the connection list.
    pub fn lock(&self) -> MutexGuard<'_, ConnectionPool> {
        self.state.pool.lock()
    }

    /// Starts opening another TCP connection in the background if `lease` shares its connection with large calls, and the
    /// bytes in flight would fill one more. `connect` returns the attempt, which must have a timeout.
    ///
    /// The connection is closed after `idle_timeout` without a call. A failed attempt pauses pool growth for that time.
    pub fn grow_if_busy<F>(
        &self,
        lease: &ConnectionLease,
        idle_timeout: Duration,
        connect: impl FnOnce() -> F,
    ) where
        F: Future<Output = Option<Connection>> + Send + 'static,
    {
        if !lease.is_busy || *lease.endpoint() != TransportEndpoint::Tcp || !self.try_reserve_connection() {
            return;
        }
        let state = Arc::clone(&self.state);
        let attempt = connect();
        self.spawn(async move {
            if let Some(pooled) = state.finish_attempt(attempt.await, idle_timeout) {
                state.close_when_idle(pooled, idle_timeout).await;
            }
        });
    }

    /// Exchanges a busy `lease` for a better one, once the connections that are being opened are ready. Waits at most until
    /// `wait_max` after the attempts started, so that hung attempts do not delay later calls.
    pub async fn lease_after_growth(
        &self,
        lease: ConnectionLease,
        spec: TransferSpec,
        wait_max: Duration,
    ) -> ConnectionLease {
        if !lease.is_busy {
            return lease;
        }
        loop {
            let mut attempt_ended = pin!(self.state.attempt_ended.notified());
            attempt_ended.as_mut().enable();
            let Some(started_at) = self.state.growth.lock().started_at else { break };
            if tokio::time::timeout_at((started_at + wait_max).into(), attempt_ended).await.is_err() {
                break;
            }
        }
        // The old lease has counted the bytes of this call during the wait, on which the growth depends.
        self.lock().lease(spec).unwrap_or(lease)
    }

    /// Adds an RDMA connection in place of the TCP connections, and closes it after `idle_timeout` without a call.
    pub fn add_rdma(&self, connection: Connection, route: RdmaRoute, idle_timeout: Duration) {
        let pooled = Arc::downgrade(self.lock().insert(connection, TransportEndpoint::Rdma(route)));
        let state = Arc::clone(&self.state);
        self.spawn(async move { state.close_when_idle(pooled, idle_timeout).await });
    }

    /// Returns whether to open another TCP connection: growth is not paused, and the bytes in flight need more connections
    /// than are open or connecting. If so, counts it as connecting until [`PoolState::finish_attempt`].
    fn try_reserve_connection(&self) -> bool {
        let pool = self.lock();
        let mut growth = self.state.growth.lock();
        let now = Instant::now();
        let wanted_count = pool.fillable_count().min(self.tcp_connections_max);
        let is_paused = growth.paused_until.is_some_and(|until| now < until);
        if is_paused || pool.connections.len() + growth.connecting_count >= wanted_count {
            return false;
        }
        growth.connecting_count += 1;
        growth.started_at.get_or_insert(now);
        true
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }
}

impl PoolState {
    /// Finishes a connection attempt, which failed if `connection` is `None`. Returns the new pool entry, if any.
    fn finish_attempt(
        &self,
        connection: Option<Connection>,
        pause: Duration,
    ) -> Option<Weak<PooledConnection>> {
        let mut pool = self.pool.lock();
        let mut growth = self.growth.lock();
        growth.connecting_count -= 1;
        if growth.connecting_count == 0 {
            growth.started_at = None;
        }
        if connection.is_none() {
            growth.paused_until = Some(Instant::now() + pause);
        }
        self.attempt_ended.notify_waiters();
        pool.add_extra(connection?)
    }

    /// Checks a connection every `idle_timeout`, and closes it if no call has used it since the previous check. Also returns
    /// if the connection has left the pool, or has become its first one, which stays open.
    async fn close_when_idle(&self, pooled: Weak<PooledConnection>, idle_timeout: Duration) {
        loop {
            tokio::time::sleep(idle_timeout).await;
            if !self.pool.lock().retain_if_used(&pooled) {
                return;
            }
        }
    }
}
