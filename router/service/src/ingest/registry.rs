//! Registry of the engines whose events the router follows.
//!
//! Publishers are registered in the metadata of the cluster, so that each new router follows them, also after a
//! restart of all nodes. A node follows them only while it is the router.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_proto::v1;
use hearth_router::catalog::{PartitionKey, WorkerKey};
use hearth_router::workers::FamilyId;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::status::{SourceStatus, StatusView};
use super::zmq_subscriber::ZmqSubscriber;
use super::{EngineFeed, PublisherAddress};
use crate::Routing;
use crate::error::{FollowError, ROUTER_PUBLISHERS_MAX};

/// Timeout of changing a registration in the metadata of the cluster.
pub(crate) const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a node looks for changed registrations, and checks whether it is the router.
const REGISTRY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time without a connection to its publisher after which a registration may expire. The router has discarded the
/// publisher's blocks long before, so a new registration loses nothing.
const UNREACHABLE_MAX: Duration = Duration::from_secs(30);
/// Interval at which the router looks for such registrations.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Identifies a worker of a partition.
pub(crate) type EngineKey = (PartitionKey, WorkerKey);

/// The registered engines.
#[derive(Default)]
pub(crate) struct Registry {
    /// Locked during every change, so that the old source of a worker has ended before a new one starts.
    entries: Mutex<RegistryEntries>,
    /// Whether this node is the router and has applied the registrations.
    is_active: AtomicBool,
}

#[derive(Default)]
struct RegistryEntries {
    followed: BTreeMap<EngineKey, FollowedEngine>,
    /// The registrations in the cluster that this router knows.
    registered: BTreeMap<EngineKey, AppliedRegistration>,
    /// Number of the last change of the registrations that this router has applied.
    revision: u64,
    /// Number of sources started so far. It gives each one a unique id.
    started_count: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct AppliedRegistration {
    /// Number of the registration in the cluster.
    revision: u64,
    /// False if this router could not follow the engine, for example because it follows too many.
    is_followed: bool,
}

/// An engine whose events are followed.
struct FollowedEngine {
    endpoint: PublisherAddress,
    replay: Option<PublisherAddress>,
    /// Whether the instance was registered with a number as its name.
    has_numeric_name: bool,
    expires: bool,
    status: Arc<SourceStatus>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

/// Registration of a publisher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Registration {
    pub(crate) partition: PartitionKey,
    pub(crate) worker: WorkerKey,
    /// Whether the instance has a number as its name.
    pub(crate) has_numeric_name: bool,
    /// Whether the request had Dynamo's format. The response then has it too.
    pub(crate) uses_dynamo_format: bool,
    pub(crate) endpoint: PublisherAddress,
    pub(crate) replay: Option<PublisherAddress>,
    /// Whether the registration ends when the publisher has long been unreachable.
    pub(crate) expires: bool,
}

/// A registered worker with its status, for display.
pub(crate) struct WorkerView {
    pub(crate) partition: PartitionKey,
    pub(crate) worker: WorkerKey,
    /// Whether the instance was registered with a number as its name.
    pub(crate) has_numeric_name: bool,
    pub(crate) endpoint: String,
    pub(crate) replay: Option<String>,
    pub(crate) status: StatusView,
}

impl Routing {
    /// Waits until all sources have ended. The caller has cancelled the stop token.
    pub async fn close(&self) {
        let followed = std::mem::take(&mut self.0.registry.entries.lock().await.followed);
        for (_, followed) in followed {
            // A task that panicked has ended too.
            let _ = followed.task.await;
        }
    }

    /// Whether this node follows the registered publishers.
    pub(crate) fn is_active(&self) -> bool {
        self.0.registry.is_active.load(Ordering::Acquire)
    }

    /// Applies the registrations if this node has just become the router. Each call to the router does this first,
    /// because a registered model would otherwise be refused as unknown.
    pub(crate) async fn finish_takeover(&self) {
        if !self.is_active() {
            let routing = self.clone();
            run_to_completion(async move { routing.refresh_registrations().await }).await;
        }
    }

    /// Registers a publisher in the cluster. If it was registered before, it counts as
    /// restarted, and its blocks are discarded.
    ///
    /// *Cancel safety*: the registration continues if the future is dropped.
    pub(crate) async fn register(&self, registration: Registration) -> Result<(), FollowError> {
        let routing = self.clone();
        run_to_completion(async move {
            let key = (registration.partition.clone(), registration.worker.clone());
            let deadline = Instant::now() + REGISTER_TIMEOUT;
            let cluster = routing.cluster().ok_or(FollowError::Starting)?;
            cluster.put_engine(encode_engine(&registration), deadline).await?;
            let mut entries = routing.0.registry.entries.lock().await;
            let failures = routing.apply_registrations(&mut entries).await;
            match failures.into_iter().find(|(failed, _)| *failed == key) {
                Some((_, error)) => Err(error),
                // Another node has become the router, and follows the engine.
                None if !routing.is_active() => Ok(()),
                // Another task has applied the registration, and logged why the engine cannot be followed.
                None if !entries.followed.contains_key(&key) => Err(FollowError::TooMany),
                None => Ok(()),
            }
        })
        .await
    }

    /// Unregisters all matching workers from the cluster, and returns them.
    ///
    /// *Cancel safety*: the removal continues if the future is dropped.
    pub(crate) async fn unregister(
        &self,
        is_match: impl Fn(&PartitionKey, &WorkerKey) -> bool + Send + 'static,
    ) -> Result<Vec<EngineKey>, FollowError> {
        let routing = self.clone();
        run_to_completion(async move { routing.unregister_now(is_match).await }).await
    }

    async fn unregister_now(
        &self,
        is_match: impl Fn(&PartitionKey, &WorkerKey) -> bool,
    ) -> Result<Vec<EngineKey>, FollowError> {
        let deadline = Instant::now() + REGISTER_TIMEOUT;
        let cluster = self.cluster().ok_or(FollowError::Starting)?;
        // A registration through the previous router may not have arrived here yet.
        cluster.refresh_control(deadline).await;
        let (_, engines) = cluster.engines(0).unwrap_or_default();
        let mut removed = Vec::new();
        for registration in engines.iter().filter_map(decode_engine) {
            if is_match(&registration.partition, &registration.worker) {
                let key = (registration.partition, registration.worker);
                cluster.remove_engine(engine_of(&key), deadline).await?;
                removed.push(key);
            }
        }
        self.refresh_registrations().await;
        removed.sort();
        Ok(removed)
    }

    /// Follows the registered publishers whenever this node is the router, until the node stops.
    pub(crate) async fn follow_registrations(&self) {
        let follow = async {
            loop {
                self.refresh_registrations().await;
                self.expire_engines();
                tokio::time::sleep(REGISTRY_POLL_INTERVAL).await;
            }
        };
        self.stop().run_until_cancelled(async { tokio::join!(follow, self.expire_registrations()) }).await;
    }

    /// Removes the registrations of engines that have gone, also if their gateway has gone too (INV-LEAK).
    async fn expire_registrations(&self) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            let mut expired = BTreeSet::new();
            for (key, followed) in &self.0.registry.entries.lock().await.followed {
                let disconnected_at = followed.status.view().disconnected_at;
                if followed.expires && disconnected_at.is_some_and(|at| at.elapsed() >= UNREACHABLE_MAX) {
                    expired.insert(key.clone());
                }
            }
            if expired.is_empty() {
                continue;
            }
            let removal = self
                .unregister_now(|partition, worker| expired.contains(&(partition.clone(), worker.clone())));
            match removal.await {
                Ok(removed) => tracing::info!(
                    count = removed.len(),
                    "the registrations of unreachable publishers have expired"
                ),
                Err(error) => tracing::debug!(%error, "expired registrations remain until the next attempt"),
            }
        }
    }

    async fn refresh_registrations(&self) {
        for (key, error) in self.apply_registrations(&mut *self.0.registry.entries.lock().await).await {
            tracing::warn!(partition = %key.0, worker = %key.1, %error, "cannot follow a registered publisher");
        }
    }

    /// Follows the registered publishers if this node is the router, and none otherwise. Returns the new publishers that
    /// cannot be followed.
    async fn apply_registrations(&self, entries: &mut RegistryEntries) -> Vec<(EngineKey, FollowError)> {
        let Some(cluster) = self.cluster().filter(|cluster| cluster.is_router()) else {
            if self.0.registry.is_active.swap(false, Ordering::AcqRel) {
                tracing::info!("this node is no longer the router; releasing its index");
                self.release_engines(entries).await;
            }
            return Vec::new();
        };
        let failures = self.follow_changes(cluster, entries).await;
        if !self.0.registry.is_active.swap(true, Ordering::AcqRel) {
            tracing::info!(publishers = entries.followed.len(), "this node is now the router");
        }
        failures
    }

    /// Stops following all publishers, which removes their blocks from the catalog, and discards their load.
    async fn release_engines(&self, entries: &mut RegistryEntries) {
        for followed in std::mem::take(&mut entries.followed).into_values() {
            followed.stop().await;
        }
        entries.registered.clear();
        entries.revision = 0;
        self.reset_placement();
    }

    /// Follows the publishers that were registered since the last call, and no longer those that were unregistered.
    /// Tries those again that could not be followed before. Returns the new ones that cannot be followed.
    async fn follow_changes(
        &self,
        cluster: &Cluster,
        entries: &mut RegistryEntries,
    ) -> Vec<(EngineKey, FollowError)> {
        let Some((revision, engines)) = cluster.engines(entries.revision) else { return Vec::new() };
        entries.revision = revision;
        // A newer router may accept registrations that this one cannot read.
        let registrations =
            engines.iter().filter_map(|engine| Some((decode_engine(engine)?, engine.revision)));
        let registrations: Vec<(Registration, u64)> = registrations.collect();
        let mut removed = std::mem::take(&mut entries.registered);
        let mut failures = Vec::new();
        for (registration, revision) in registrations {
            let key = (registration.partition.clone(), registration.worker.clone());
            let known = removed.remove(&key).filter(|known| known.revision == revision);
            let mut is_followed = known.is_some_and(|known| known.is_followed);
            if !is_followed {
                match self.follow_publisher(entries, registration).await {
                    Ok(()) => is_followed = true,
                    // Later failures of the same registration have the same cause.
                    Err(error) if known.is_none() => failures.push((key.clone(), error)),
                    Err(_) => {}
                }
            }
            entries.registered.insert(key, AppliedRegistration { revision, is_followed });
        }
        for key in removed.into_keys() {
            self.stop_following(entries, &key).await;
        }
        failures
    }

    /// Returns the numbers of connected and of disconnected publishers. `None` while registrations change.
    pub(crate) fn count_publishers(&self) -> Option<(usize, usize)> {
        let entries = self.0.registry.entries.try_lock().ok()?;
        let connected = entries.followed.values().filter(|engine| engine.status.view().is_connected).count();
        Some((connected, entries.followed.len() - connected))
    }

    /// Returns all registered workers, sorted by name.
    pub(crate) async fn workers(&self) -> Vec<WorkerView> {
        let entries = self.0.registry.entries.lock().await;
        let mut views = Vec::new();
        for ((partition, worker), followed) in &entries.followed {
            views.push(WorkerView {
                partition: partition.clone(),
                worker: worker.clone(),
                has_numeric_name: followed.has_numeric_name,
                endpoint: followed.endpoint.to_string(),
                replay: followed.replay.as_ref().map(ToString::to_string),
                status: followed.status.view(),
            });
        }
        views
    }

    /// Starts the task that follows a publisher. It replaces an earlier task for the same worker.
    async fn follow_publisher(
        &self,
        entries: &mut RegistryEntries,
        registration: Registration,
    ) -> Result<(), FollowError> {
        if self.0.stop.is_cancelled() {
            return Err(FollowError::Stopping);
        }
        let Registration { partition, worker, has_numeric_name, endpoint, replay, expires, .. } =
            registration;
        tracing::info!(%partition, %worker, %endpoint, "following a publisher of KV events");
        let key = (partition.clone(), worker.clone());
        if let Some(previous) = entries.followed.remove(&key) {
            previous.stop().await;
            // The worker has restarted, so its load and measurements are no longer valid.
            self.fleet().reset_worker(FamilyId::of(&partition).worker(&worker).id);
        } else if entries.followed.len() >= ROUTER_PUBLISHERS_MAX {
            return Err(FollowError::TooMany);
        }
        entries.started_count += 1;
        let catalog = Arc::clone(self.catalog());
        let feed = EngineFeed::new(catalog, &partition, worker, entries.started_count, self.now_ms())?;
        let status = Arc::new(SourceStatus::default());
        let subscriber = ZmqSubscriber {
            endpoint: endpoint.clone(),
            replay: replay.clone(),
            feed,
            clock: self.clock(),
            status: Arc::clone(&status),
            routing: self.clone(),
        };
        let stop = self.0.stop.child_token();
        let task = self.threads().spawn(subscriber.run(stop.clone()));
        entries
            .followed
            .insert(key, FollowedEngine { endpoint, replay, has_numeric_name, expires, status, stop, task });
        Ok(())
    }

    async fn stop_following(&self, entries: &mut RegistryEntries, key: &EngineKey) {
        if let Some(followed) = entries.followed.remove(key) {
            followed.stop().await;
            self.remove_unused_family(entries, &key.0);
        }
    }

    /// Removes a source from the catalog. Workers that no other publisher reports are also
    /// removed from the fleet.
    pub(super) fn remove_feed(&self, feed: EngineFeed) {
        let removed = feed.unregister();
        let mut fleet = self.fleet();
        removed.iter().for_each(|worker| fleet.remove_worker(worker.id));
    }

    /// Removes the shared measurements of a partition's family if it has no workers left.
    fn remove_unused_family(&self, entries: &RegistryEntries, partition: &PartitionKey) {
        let family = FamilyId::of(partition);
        if entries.followed.keys().all(|(other, _)| FamilyId::of(other) != family) {
            self.fleet().remove_family(family);
        }
    }
}

/// Encodes the fields that identify a worker.
fn engine_of((partition, worker): &EngineKey) -> v1::Engine {
    v1::Engine {
        model: partition.model().to_owned(),
        tenant: partition.tenant().to_owned(),
        lora: partition.lora().unwrap_or_default().to_owned(),
        block_size: partition.block_size(),
        instance: worker.instance().to_owned(),
        dp_rank: worker.dp_rank(),
        ..Default::default()
    }
}

fn encode_engine(registration: &Registration) -> v1::Engine {
    v1::Engine {
        endpoint: registration.endpoint.to_string(),
        replay_endpoint: registration.replay.as_ref().map(ToString::to_string).unwrap_or_default(),
        has_numeric_name: registration.has_numeric_name,
        expires: registration.expires,
        ..engine_of(&(registration.partition.clone(), registration.worker.clone()))
    }
}

fn decode_engine(engine: &v1::Engine) -> Option<Registration> {
    let replay = Some(engine.replay_endpoint.as_str()).filter(|replay| !replay.is_empty());
    Some(Registration {
        partition: PartitionKey::new(&engine.model, &engine.tenant, Some(&engine.lora), engine.block_size)
            .ok()?,
        worker: WorkerKey::new(&engine.instance, engine.dp_rank).ok()?,
        has_numeric_name: engine.has_numeric_name,
        uses_dynamo_format: false,
        endpoint: PublisherAddress::parse(&engine.endpoint).ok()?,
        replay: replay.map(PublisherAddress::parse).transpose().ok()?,
        expires: engine.expires,
    })
}

/// Runs `work` to its end even if the caller is cancelled, because an HTTP client may disconnect at any time.
async fn run_to_completion<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    tokio::spawn(work).await.unwrap_or_else(|broken| std::panic::resume_unwind(broken.into_panic()))
}

impl FollowedEngine {
    async fn stop(self) {
        self.stop.cancel();
        // A task that panicked has ended too.
        let _ = self.task.await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registrations_round_trip() {
        let endpoint = PublisherAddress::parse("tcp://h:1").expect("an address");
        for (lora, replay) in [(None, None), (Some("l"), Some(endpoint.clone()))] {
            let registration = Registration {
                partition: PartitionKey::new("m", "t", lora, 16).expect("a key"),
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
