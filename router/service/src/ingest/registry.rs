//! Registry of the engines whose events this router follows.
//!
//! Publishers are registered in the metadata of the cluster, so that every active router follows them, also after a
//! restart of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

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
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a router looks for changed registrations.
const REGISTRY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after its last query for which the router of a storage node stays active. It is long, because a router that
/// becomes active again lacks the blocks that engines cannot replay.
const ACTIVE_AFTER_QUERY_MS: u64 = 3_600_000;

/// Identifies a worker of a partition.
pub(crate) type EngineKey = (PartitionKey, WorkerKey);

/// The registered engines.
#[derive(Default)]
pub(crate) struct Registry {
    /// Locked during every change, so that the old source of a worker has ended before a new one starts.
    entries: Mutex<RegistryEntries>,
    /// Time of the router's clock until which the router of a storage node is active.
    active_until_ms: AtomicU64,
    /// Whether the router was active when it last applied the registrations.
    was_active: AtomicBool,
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

    /// Whether this router follows the registered publishers and receives the updates of the other routers.
    pub(crate) fn is_active(&self) -> bool {
        self.cluster().is_none_or(|cluster| cluster.holds_directory())
            || self.now_ms() < self.0.registry.active_until_ms.load(Ordering::Relaxed)
    }

    /// Makes the router of a storage node active, or keeps it active. Each query calls this method first.
    pub(crate) async fn activate(&self) {
        if self.cluster().is_none_or(|cluster| cluster.holds_directory()) {
            return;
        }
        self.0.registry.active_until_ms.store(self.now_ms() + ACTIVE_AFTER_QUERY_MS, Ordering::Relaxed);
        if !self.0.registry.was_active.load(Ordering::Acquire) {
            let routing = self.clone();
            run_to_completion(async move { routing.refresh_registrations().await }).await;
        }
    }

    /// Registers a publisher with all routers of the cluster. If it was registered before, it counts as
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
                None if !routing.0.registry.was_active.load(Ordering::Acquire) => Ok(()),
                // Another task has applied the registration, and logged why the engine cannot be followed.
                None if !entries.followed.contains_key(&key) => Err(FollowError::TooMany),
                None => Ok(()),
            }
        })
        .await
    }

    /// Unregisters all matching workers with all routers of the cluster, and returns them.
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
        // A registration through another node may not have arrived here yet.
        cluster.refresh_control(deadline).await;
        let mut entries = self.0.registry.entries.lock().await;
        self.apply_registrations(&mut entries).await;
        let matching: BTreeSet<EngineKey> = entries
            .registered
            .keys()
            .filter(|(partition, worker)| is_match(partition, worker))
            .cloned()
            .collect();
        for key in &matching {
            cluster.remove_engine(engine_of(key), deadline).await?;
        }
        self.apply_registrations(&mut entries).await;
        Ok(matching.into_iter().collect())
    }

    /// Follows the publishers that are registered in the cluster until the node stops.
    pub(crate) async fn follow_registrations(&self) {
        let follow = async {
            loop {
                self.refresh_registrations().await;
                tokio::time::sleep(REGISTRY_POLL_INTERVAL).await;
            }
        };
        self.stop().run_until_cancelled(follow).await;
    }

    async fn refresh_registrations(&self) {
        for (key, error) in self.apply_registrations(&mut *self.0.registry.entries.lock().await).await {
            tracing::warn!(partition = %key.0, worker = %key.1, %error, "cannot follow a registered publisher");
        }
    }

    /// Follows the publishers that were registered since the last call, and no longer those that were unregistered.
    /// Tries those again that could not be followed before. Returns the new ones that cannot be followed. An
    /// inactive router records the registrations, but follows no publisher.
    async fn apply_registrations(&self, entries: &mut RegistryEntries) -> Vec<(EngineKey, FollowError)> {
        let (is_active, was_active) = (self.is_active(), self.0.registry.was_active.load(Ordering::Acquire));
        if is_active != was_active {
            entries.revision = 0;
        }
        let Some(cluster) = self.cluster() else { return Vec::new() };
        let Some((revision, engines)) = cluster.engines(entries.revision) else {
            self.0.registry.was_active.store(is_active, Ordering::Release);
            return Vec::new();
        };
        entries.revision = revision;
        // A newer router may accept registrations that this one cannot read.
        let registrations =
            engines.iter().filter_map(|engine| Some((decode_engine(engine)?, engine.revision)));
        let registrations: Vec<(Registration, u64)> = registrations.collect();
        let mut removed = std::mem::take(&mut entries.registered);
        let mut failures = Vec::new();
        for (registration, revision) in registrations {
            let key = (registration.partition.clone(), registration.worker.clone());
            let known =
                removed.remove(&key).filter(|known| known.revision == revision && is_active == was_active);
            let mut is_followed = is_active && known.is_some_and(|known| known.is_followed);
            if !is_active {
                self.stop_following(entries, &key).await;
            } else if !is_followed {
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
        self.0.registry.was_active.store(is_active, Ordering::Release);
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
        let Registration { partition, worker, has_numeric_name, endpoint, replay, .. } = registration;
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
            .insert(key, FollowedEngine { endpoint, replay, has_numeric_name, status, stop, task });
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
            };
            assert_eq!(decode_engine(&encode_engine(&registration)), Some(registration));
        }
        assert_eq!(decode_engine(&v1::Engine::default()), None);
    }
}
