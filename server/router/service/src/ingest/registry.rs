//! Registry of the engines whose events the router follows.
//!
//! Engines with Hearth's adapter announce their events in each report. Other publishers are registered in the cluster
//! metadata, so that each new router follows them too. A node follows publishers only while it is the router.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_proto::limits::{PROPOSE_ATTEMPT_MS, SharedUse};
use hearth_proto::{NamespaceId, v1};
use hearth_router::catalog::{Catalog, PartitionKey, WorkerKey};
use hearth_router::workers::{FamilyId, ROUTER_SESSIONS_MAX};
use hearth_service_common::zmtp::PUBLISHER_IDLE_MS;
use metrics::gauge;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::engines::AnnouncedPublisher;
use super::registration::{EngineKey, EventSource, Registration};
use super::reports::EngineReports;
use super::sources::{EventSink, SourceStatus, StatusView, ZmqSubscriber};
use super::{EngineFeed, PublisherAddress};
use crate::error::{FollowError, ROUTER_PUBLISHERS_MAX};
use crate::node::LocalNode;
use crate::tenancy::Fleets;
use crate::tenancy::partition_names::{split_namespace, with_namespace};
use crate::usage::RecentUsage;
use crate::{non_empty, unix_ms};

/// Timeout for changing a registration in the cluster metadata. The commit may have to wait for an election.
pub(crate) const REGISTER_TIMEOUT: Duration = Duration::from_millis(PROPOSE_ATTEMPT_MS);
/// Interval at which a node looks for changed registrations, and checks whether it is the router. A check that finds
/// no change only reads the node's own copy of the control state.
const REGISTRY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time without a connection to its publisher after which a registration may expire. The router has discarded the
/// publisher's blocks long before, so a new registration loses nothing.
const UNREACHABLE_MAX: Duration = Duration::from_secs(30);
/// Maximum workers and reservations across all namespaces. It exceeds what one fleet can have.
const FLEET_ENTRIES_MAX: usize = 1 << 19;
/// Interval at which the router looks for expired registrations. Each search locks the status of every publisher.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

const _: () = assert!(
    (PUBLISHER_IDLE_MS as u128) < UNREACHABLE_MAX.as_millis(),
    "the blocks of an unreachable publisher are discarded before its registration expires"
);

/// Owns the tasks that follow the registered engines. It discards the routing state when another node becomes the router.
pub(crate) struct Registry {
    /// Locked during every change, so that a worker's old source has stopped before a new one starts.
    entries: Mutex<RegistryEntries>,
    /// Whether this node is the router and has applied the registrations.
    is_active: AtomicBool,
    node: Arc<LocalNode>,
    catalog: Arc<Catalog>,
    fleets: Arc<Fleets>,
    reports: Arc<EngineReports>,
    usage: Arc<RecentUsage>,
    /// Threads that process KV events. They are separate, so that a burst does not delay Raft.
    threads: Handle,
    stop: CancellationToken,
}

#[derive(Default)]
struct RegistryEntries {
    followed: BTreeMap<EngineKey, FollowedEngine>,
    /// The registrations and announcements that this router knows.
    registered: BTreeMap<EngineKey, AppliedRegistration>,
    /// The last registration revision that this router has applied.
    revision: u64,
    /// The registrations in the cluster after that change, each with its number.
    in_cluster: Vec<(Registration, u64)>,
    /// The last announcement revision that this router has applied.
    announced_revision: u64,
    /// Number of sources started so far. It gives each one a unique id.
    started_count: u64,
}

/// The outcome of this router's latest attempt to follow a registered engine.
#[derive(Clone, Copy, PartialEq, Eq)]
struct AppliedRegistration {
    origin: RegistrationOrigin,
    /// False if this router could not follow the engine, for example because it follows too many.
    is_followed: bool,
}

/// The source of a registration, with a number that changes when the engine registers again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RegistrationOrigin {
    Cluster { revision: u64 },
    Report { revision: u64 },
}

/// An engine whose events are followed.
struct FollowedEngine {
    source: EventSource,
    status: Arc<SourceStatus>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

/// A registered worker with its status, for display.
pub(crate) struct WorkerView {
    pub(crate) partition: PartitionKey,
    pub(crate) worker: WorkerKey,
    /// Whether the instance was registered with a number as its name.
    pub(crate) has_numeric_name: bool,
    /// The address of its ZMQ publisher; `None` if its adapter forwards the events.
    pub(crate) endpoint: Option<String>,
    pub(crate) replay: Option<String>,
    pub(crate) status: StatusView,
}

/// Followed publisher counts, by connection state.
struct PublisherCounts {
    connected: usize,
    disconnected: usize,
}

impl Registry {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        catalog: Arc<Catalog>,
        fleets: Arc<Fleets>,
        reports: Arc<EngineReports>,
        usage: Arc<RecentUsage>,
        threads: Handle,
        stop: CancellationToken,
    ) -> Self {
        Self {
            entries: Mutex::default(),
            is_active: AtomicBool::new(false),
            node,
            catalog,
            fleets,
            reports,
            usage,
            threads,
            stop,
        }
    }

    /// Waits until all tasks that follow publishers have exited. The caller must first cancel the token that it passed to
    /// [`Self::new`].
    pub(crate) async fn close(&self) {
        let engines = std::mem::take(&mut self.entries.lock().await.followed);
        for followed in engines.into_values() {
            // A task that panicked has also exited.
            let _ = followed.task.await;
        }
    }

    /// Whether this node follows the registered publishers.
    fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// If this node has just become the router, waits until it has started to follow the registered publishers. Each
    /// call to the router does this first, because a registered model would otherwise be refused as unknown.
    pub(crate) async fn finish_takeover(self: &Arc<Self>) {
        if !self.is_active() {
            let registry = Arc::clone(self);
            run_to_completion(async move { registry.refresh_registrations().await }).await;
        }
    }

    /// Commits the registration of a publisher in the cluster, and starts the task that follows its KV events. The call
    /// does not wait for the connection. A publisher that was registered before counts as restarted, and its blocks are
    /// discarded.
    ///
    /// *Cancel safety*: the registration continues if the future is dropped.
    pub(crate) async fn register(self: &Arc<Self>, registration: Registration) -> Result<(), FollowError> {
        let registry = Arc::clone(self);
        run_to_completion(async move { registry.register_now(registration).await }).await
    }

    /// Commits a registration, and follows its publisher if this node is still the router.
    async fn register_now(&self, registration: Registration) -> Result<(), FollowError> {
        let deadline = Instant::now() + REGISTER_TIMEOUT;
        let cluster = self.node.cluster().ok_or(FollowError::Starting)?;
        cluster.put_engine(encode_engine(&registration), deadline).await?;

        let key = registration.key();
        let mut entries = self.entries.lock().await;
        let failures = self.apply_registrations(&mut entries).await;
        if let Some((_, error)) = failures.into_iter().find(|(failed_key, _)| *failed_key == key) {
            return Err(error);
        }
        if !self.is_active() {
            // Another node has become the router, and follows the engine.
            return Ok(());
        }
        if !entries.followed.contains_key(&key) {
            // Another task has applied the registration, and logged why the engine cannot be followed.
            return Err(FollowError::TooMany);
        }
        Ok(())
    }

    /// Unregisters all matching workers from the cluster, and returns them.
    ///
    /// *Cancel safety*: the removal continues if the future is dropped.
    pub(crate) async fn unregister(
        self: &Arc<Self>,
        is_match: impl Fn(&EngineKey) -> bool + Send + 'static,
    ) -> Result<Vec<EngineKey>, FollowError> {
        let registry = Arc::clone(self);
        run_to_completion(async move { registry.unregister_now(is_match).await }).await
    }

    /// Commits the removal of each matching registration, and stops following its publisher.
    async fn unregister_now(
        &self,
        is_match: impl Fn(&EngineKey) -> bool,
    ) -> Result<Vec<EngineKey>, FollowError> {
        let deadline = Instant::now() + REGISTER_TIMEOUT;
        let cluster = self.node.cluster().ok_or(FollowError::Starting)?;
        // A registration through the previous router may not have arrived here yet.
        cluster.refresh_control(deadline).await;
        let (_, engines) = cluster.engines(0).unwrap_or_default();

        let mut removed = Vec::new();
        for registration in engines.iter().filter_map(decode_engine) {
            let key = registration.key();
            if is_match(&key) {
                cluster.remove_engine(encode_key(&key), deadline).await?;
                removed.push(key);
            }
        }
        self.refresh_registrations().await;
        removed.sort();
        Ok(removed)
    }

    /// Follows the registered publishers whenever this node is the router, until the node stops.
    pub(crate) async fn follow_registrations(&self) {
        let both_loops = async { tokio::join!(self.poll_registrations(), self.expire_registrations()) };
        self.stop.run_until_cancelled(both_loops).await;
    }

    /// Applies changed registrations, and forgets silent engines, deleted namespaces and old sessions, in an endless loop.
    async fn poll_registrations(&self) {
        loop {
            self.refresh_registrations().await;
            self.reports.expire_engines();
            self.fleets.retain(|namespace| self.node.has_namespace(namespace));
            self.fleets.limit_sessions(ROUTER_SESSIONS_MAX);
            self.fleets.limit_entries(FLEET_ENTRIES_MAX, unix_ms());
            tokio::time::sleep(REGISTRY_POLL_INTERVAL).await;
        }
    }

    /// Removes, in an endless loop, the expiring registrations whose publishers have long been unreachable. Otherwise a
    /// registration would stay for ever if both its engine and its gateway had stopped (INV-LEAK).
    async fn expire_registrations(&self) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let expired = self.find_expired_registrations().await;
            if expired.is_empty() {
                continue;
            }
            match self.unregister_now(|key| expired.contains(key)).await {
                Ok(removed) => tracing::info!(
                    count = removed.len(),
                    "the registrations of unreachable publishers or deleted namespaces have expired"
                ),
                Err(error) => tracing::debug!(%error, "expired registrations remain until the next attempt"),
            }
        }
    }

    /// Returns the registrations of deleted namespaces, and those that may expire and whose publishers have been unreachable
    /// for `UNREACHABLE_MAX`.
    async fn find_expired_registrations(&self) -> BTreeSet<EngineKey> {
        let entries = self.entries.lock().await;
        let mut expired = BTreeSet::new();
        for (key, followed) in &entries.followed {
            let disconnected_at = followed.status.view().disconnected_at;
            let expires = followed.source.registration().is_some_and(|registration| registration.expires);
            if expires && disconnected_at.is_some_and(|at| at.elapsed() >= UNREACHABLE_MAX) {
                expired.insert(key.clone());
            }
        }
        for (registration, _) in &entries.in_cluster {
            if !self.node.has_namespace(registration.partition.namespace()) {
                expired.insert(registration.key());
            }
        }
        expired
    }

    /// Applies the current registrations, and logs the new ones that cannot be followed.
    async fn refresh_registrations(&self) {
        let mut entries = self.entries.lock().await;
        let failures = self.apply_registrations(&mut entries).await;
        for (EngineKey { partition, worker }, error) in failures {
            tracing::warn!(%partition, %worker, %error, "cannot follow a registered publisher");
        }
    }

    /// Makes the followed publishers match the registrations in the cluster if this node is the router. If the node has
    /// stopped being the router, it stops following all publishers and discards its routing state. Returns the new
    /// registrations that cannot be followed, each with its error.
    async fn apply_registrations(&self, entries: &mut RegistryEntries) -> Vec<(EngineKey, FollowError)> {
        let Some(cluster) = self.node.cluster().filter(|cluster| cluster.is_router()) else {
            let was_active = self.is_active.swap(false, Ordering::AcqRel);
            if was_active {
                tracing::info!("this node is no longer the router; releasing its index");
                self.release_engines(entries).await;
            }
            return Vec::new();
        };

        let failures = self.follow_changes(cluster, entries).await;
        let was_active = self.is_active.swap(true, Ordering::AcqRel);
        if !was_active {
            tracing::info!(publishers = entries.followed.len(), "this node is now the router");
        }
        failures
    }

    /// Discards the routing state of a node that is no longer the router. Stops following all publishers, which removes
    /// their blocks from the catalog, and forgets all reservations, sessions and reports.
    async fn release_engines(&self, entries: &mut RegistryEntries) {
        for followed in std::mem::take(&mut entries.followed).into_values() {
            followed.stop().await;
        }
        entries.registered.clear();
        entries.revision = 0;
        entries.in_cluster.clear();
        entries.announced_revision = 0;
        self.fleets.retain(|_| false);
        self.reports.clear();
        self.usage.clear();
    }

    /// Starts following the publishers that were registered or announced since the last call, and stops following those that were
    /// unregistered. If anything has changed, it also retries the earlier failures. Returns the new publishers that cannot
    /// be followed.
    async fn follow_changes(
        &self,
        cluster: &Cluster,
        entries: &mut RegistryEntries,
    ) -> Vec<(EngineKey, FollowError)> {
        let Some(wanted) = self.read_changed_registrations(cluster, entries) else { return Vec::new() };
        let mut previous = std::mem::take(&mut entries.registered);
        let mut failures = Vec::new();
        for (key, (source, origin)) in wanted {
            // After the engine has registered again, the earlier attempt does not count.
            let earlier_attempt = previous.remove(&key).filter(|applied| applied.origin == origin);
            if let Some(applied) = earlier_attempt
                && applied.is_followed
            {
                entries.registered.insert(key, applied);
                continue;
            }

            let result = self.follow_source(entries, source).await;
            let applied = AppliedRegistration { origin, is_followed: result.is_ok() };
            entries.registered.insert(key.clone(), applied);
            // Later failures of the same registration have the same cause.
            if let Err(error) = result
                && earlier_attempt.is_none()
            {
                failures.push((key, error));
            }
        }

        // The remaining engines are no longer registered.
        for key in previous.into_keys() {
            self.stop_following(entries, &key).await;
        }
        failures
    }

    /// Returns all publishers that the router should follow; `None` if nothing has changed since the last call. A
    /// registration takes precedence over an announcement, because the operator may know a better address.
    fn read_changed_registrations(
        &self,
        cluster: &Cluster,
        entries: &mut RegistryEntries,
    ) -> Option<BTreeMap<EngineKey, (EventSource, RegistrationOrigin)>> {
        let announced_revision = self.reports.publishers_revision();
        if let Some((revision, engines)) = cluster.engines(entries.revision) {
            entries.revision = revision;
            // A newer router may accept registrations that this one cannot read.
            let readable =
                engines.iter().filter_map(|engine| Some((decode_engine(engine)?, engine.revision)));
            entries.in_cluster = readable.collect();
        } else if announced_revision == entries.announced_revision {
            return None;
        }
        entries.announced_revision = announced_revision;

        let mut wanted = BTreeMap::new();
        for AnnouncedPublisher { source, revision } in self.reports.publishers() {
            wanted.insert(source.key(), (source, RegistrationOrigin::Report { revision }));
        }
        for (registration, revision) in entries.in_cluster.iter().cloned() {
            let source = EventSource::Publisher(registration);
            wanted.insert(source.key(), (source, RegistrationOrigin::Cluster { revision }));
        }
        Some(wanted)
    }

    /// Updates the gauges of the publishers, and the gauge that shows whether this node is the router.
    pub(crate) fn refresh_metrics(&self) {
        gauge!("hearth_router_active").set(f64::from(self.is_active()));
        if let Some(PublisherCounts { connected, disconnected }) = self.count_publishers() {
            gauge!("hearth_router_publishers", "state" => "connected").set(connected as f64);
            gauge!("hearth_router_publishers", "state" => "disconnected").set(disconnected as f64);
        }
    }

    /// Returns the connected and disconnected publisher counts. Returns `None` instead of waiting if another task holds the
    /// registry lock.
    fn count_publishers(&self) -> Option<PublisherCounts> {
        let entries = self.entries.try_lock().ok()?;
        let connected = entries.followed.values().filter(|engine| engine.status.view().is_connected).count();
        Some(PublisherCounts { connected, disconnected: entries.followed.len() - connected })
    }

    /// Returns the workers whose publishers this node follows, with the state of their connections, sorted by partition
    /// and name.
    pub(crate) async fn workers(&self) -> Vec<WorkerView> {
        let entries = self.entries.lock().await;
        let mut views = Vec::new();
        for (EngineKey { partition, worker }, followed) in &entries.followed {
            let registration = followed.source.registration();
            views.push(WorkerView {
                partition: partition.clone(),
                worker: worker.clone(),
                has_numeric_name: registration.is_some_and(|registration| registration.has_numeric_name),
                endpoint: registration.map(|registration| registration.endpoint.to_string()),
                replay: registration
                    .and_then(|registration| registration.replay.as_ref())
                    .map(ToString::to_string),
                status: followed.status.view(),
            });
        }
        views
    }

    /// Describes each registered engine whose KV events do not arrive: its name, its address and the cause.
    pub(crate) async fn disconnected_engines(&self) -> Vec<String> {
        // Counting is much cheaper than listing, and usually shows that all engines are connected.
        if self.count_publishers().is_some_and(|publishers| publishers.disconnected == 0) {
            return Vec::new();
        }
        let mut engines = Vec::new();
        for view in self.workers().await.iter().filter(|view| !view.status.is_connected) {
            let cause = view.status.last_error.as_deref().unwrap_or("not connected yet");
            let address =
                view.endpoint.as_ref().map(|endpoint| format!(" at {endpoint}")).unwrap_or_default();
            let name = self.node.display_name(view.partition.namespace(), view.worker.instance());
            engines.push(format!("engine {name}{address}: {cause}"));
        }
        engines
    }

    /// Registers a worker in the catalog, and spawns the task that receives and applies its KV events.
    /// An earlier task for the same worker is stopped first, which discards that worker's blocks.
    async fn follow_source(
        &self,
        entries: &mut RegistryEntries,
        source: EventSource,
    ) -> Result<(), FollowError> {
        if self.stop.is_cancelled() {
            return Err(FollowError::Stopping);
        }
        let key = source.key();
        let EngineKey { partition, worker } = key.clone();
        let endpoint = source.registration().map(|registration| registration.endpoint.to_string());
        tracing::info!(%partition, %worker, endpoint, "following a KV event publisher");

        let namespace = partition.namespace();
        let fleet = self.fleets.of(namespace);
        if let Some(previous) = entries.followed.remove(&key) {
            previous.stop().await;
            // The worker has restarted, so its utilization and measurements are no longer valid.
            let worker_id = FamilyId::of(&partition).worker(&worker).id;
            fleet.lock().reset_worker(worker_id);
        } else if !entries.has_space_in(namespace) {
            return Err(FollowError::TooMany);
        }

        entries.started_count += 1;
        let catalog = Arc::clone(&self.catalog);
        let feed =
            EngineFeed::new(catalog, &partition, worker, entries.started_count, self.node.clock.now_ms())?;
        let status = Arc::new(SourceStatus::default());
        let sink = EventSink { feed, clock: self.node.clock, status: Arc::clone(&status), fleet };
        let stop = self.stop.child_token();
        let task = match source.clone() {
            EventSource::Publisher(Registration { endpoint, replay, .. }) => {
                self.threads.spawn(ZmqSubscriber { endpoint, replay, sink }.run(stop.clone()))
            }
            EventSource::Adapter { process, .. } => {
                self.threads.spawn(self.reports.inboxes.open(namespace, process, sink, stop.clone()))
            }
        };
        let replaced = entries.followed.insert(key, FollowedEngine { source, status, stop, task });
        debug_assert!(replaced.is_none(), "the earlier task of this worker was stopped above (INV-LEAK)");
        Ok(())
    }

    /// Cancels the task that follows a publisher, if there is one, which removes its blocks from the catalog.
    async fn stop_following(&self, entries: &mut RegistryEntries, key: &EngineKey) {
        if let Some(followed) = entries.followed.remove(key) {
            followed.stop().await;
            self.remove_unused_family(entries, &key.partition);
        }
    }

    /// Forgets the prefill speed that was learned for a partition's model and tenant, if the router follows none of
    /// their workers any more.
    fn remove_unused_family(&self, entries: &RegistryEntries, partition: &PartitionKey) {
        let family = FamilyId::of(partition);
        let has_workers = entries.followed.keys().any(|key| FamilyId::of(&key.partition) == family);
        if !has_workers {
            self.fleets.of(partition.namespace()).lock().remove_family(family);
        }
    }
}

impl RegistryEntries {
    /// Returns whether the router may follow one more publisher of a namespace.
    fn has_space_in(&self, namespace: NamespaceId) -> bool {
        let total = self.followed.len();
        // Counting visits all publishers, and is needed only at the limit.
        if total < ROUTER_PUBLISHERS_MAX {
            return true;
        }
        let own = self.followed.keys().filter(|key| key.partition.namespace() == namespace).count();
        SharedUse { own, total }.allows(1, ROUTER_PUBLISHERS_MAX)
    }
}

/// Encodes the fields that identify a worker. The namespace is encoded in the tenant, so the replicated state keeps different
/// namespaces' workers apart without a new command version.
fn encode_key(key: &EngineKey) -> v1::Engine {
    let EngineKey { partition, worker } = key;
    v1::Engine {
        model: partition.model().to_owned(),
        tenant: with_namespace(partition.namespace(), partition.tenant()),
        lora: partition.lora().unwrap_or_default().to_owned(),
        block_size: partition.block_size(),
        instance: worker.instance().to_owned(),
        dp_rank: worker.dp_rank(),
        ..Default::default()
    }
}

/// Encodes a registration for the cluster metadata. The endpoint also includes the namespace. A router running an earlier
/// build cannot read it, and so does not follow a tenant's engine in the default namespace (INV-TENANT).
fn encode_engine(registration: &Registration) -> v1::Engine {
    v1::Engine {
        endpoint: with_namespace(registration.partition.namespace(), &registration.endpoint.to_string()),
        replay_endpoint: registration.replay.as_ref().map(ToString::to_string).unwrap_or_default(),
        has_numeric_name: registration.has_numeric_name,
        expires: registration.expires,
        ..encode_key(&registration.key())
    }
}

/// Decodes a registration from the metadata of the cluster. `None` if this build cannot read it.
fn decode_engine(engine: &v1::Engine) -> Option<Registration> {
    let (namespace, tenant) = split_namespace(&engine.tenant)?;
    let (_, endpoint) = split_namespace(&engine.endpoint)?;
    let partition = PartitionKey::new(&engine.model, tenant, Some(&engine.lora), engine.block_size).ok()?;
    let replay = match non_empty(&engine.replay_endpoint) {
        Some(address) => Some(PublisherAddress::parse(address).ok()?),
        None => None,
    };
    Some(Registration {
        partition: partition.in_namespace(namespace),
        worker: WorkerKey::new(&engine.instance, engine.dp_rank).ok()?,
        has_numeric_name: engine.has_numeric_name,
        uses_dynamo_format: false,
        endpoint: PublisherAddress::parse(endpoint).ok()?,
        replay,
        expires: engine.expires,
    })
}

/// Runs `work` to completion even if the caller is cancelled, because an HTTP client may disconnect at any time.
async fn run_to_completion<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    match tokio::spawn(work).await {
        Ok(result) => result,
        Err(join_error) => std::panic::resume_unwind(join_error.into_panic()),
    }
}

impl FollowedEngine {
    /// Cancels the task, and waits for it to exit.
    async fn stop(self) {
        self.stop.cancel();
        // A task that panicked has also exited.
        let _ = self.task.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registrations_round_trip() {
        let endpoint = PublisherAddress::parse("tcp://h:1").expect("an address");
        for (namespace, lora, replay) in [(0, None, None), (7, Some("l"), Some(endpoint.clone()))] {
            let registration = Registration {
                partition: PartitionKey::new("m", "t", lora, 16)
                    .expect("a key")
                    .in_namespace(NamespaceId(namespace)),
                worker: WorkerKey::new("e", 3).expect("a key"),
                has_numeric_name: true,
                uses_dynamo_format: false,
                endpoint: endpoint.clone(),
                replay,
                expires: true,
            };
            assert_eq!(decode_engine(&encode_engine(&registration)), Some(registration));
        }
        assert_eq!(decode_engine(&v1::Engine::default()), None);
    }
}
