//! Control group state: the cluster identity, nodes, engines, layouts, namespaces and pins.

mod directory_size;
mod engines;
pub(crate) mod epochs;
pub(super) mod layouts;
mod membership;
pub(super) mod namespaces;
mod node_index;
pub(crate) mod peer_commands;
pub(super) mod pins;
mod purges;
mod tenancy;

use std::collections::BTreeMap;
use std::hash::Hasher;

use bytes::Bytes;
use hearth_proto::{ClusterId, DirectoryGroups, Incarnation, NamespaceId, NodeId, limits, planted_bug, v1};
use prost::Message;
use rustc_hash::FxHashMap;
use v1::command::Body;
use v1::{NodeState, RefusalReason};

use self::engines::Engines;
use self::epochs::EpochTable;
use self::layouts::Layouts;
use self::node_index::NodeIndex;
use self::tenancy::Tenancy;
use super::outcome::{self, refused};
use super::record::{LayoutRecordId, RecordError, RecordKey, encode_if_present};

/// Length of a node uuid or a boot id, in bytes.
const ID_BYTES: usize = 16;
/// Boot ids of replaced processes that are remembered for each node.
const RETIRED_BOOT_IDS_MAX: usize = 16;

/// The cluster's identity, its nodes, and which incarnation of each one serves.
#[derive(Debug, Default)]
pub(crate) struct Control {
    cluster: Option<v1::ClusterRecord>,
    nodes: BTreeMap<NodeId, v1::NodeRecord>,
    /// Derived from `nodes`: the nodes whose replicas are valid, each with the only incarnation for which they are.
    serving: FxHashMap<NodeId, Incarnation>,
    by_uuid: NodeIndex,
    by_name: NodeIndex,
    engines: Engines,
    layouts: Layouts,
    epochs: EpochTable,
    tenancy: Tenancy,
}

impl Control {
    /// The identity of the cluster, once it is bootstrapped.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        let cluster = self.cluster.as_ref()?;
        ClusterId::try_from(&cluster.cluster_id[..]).ok()
    }

    /// Whether the cluster had this epoch before it was recovered from the loss of its majority.
    pub(crate) fn had_epoch(&self, epoch: &[u8]) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.former_epochs.iter().any(|former| former == epoch)
    }

    /// The policy for all nodes. It has default values until an operator changes it.
    pub(crate) fn policy(&self) -> v1::ClusterPolicy {
        self.cluster.as_ref().and_then(|cluster| cluster.policy).unwrap_or_default()
    }

    /// Every node that was ever admitted, by id.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &v1::NodeRecord> {
        self.nodes.values()
    }

    /// Number of nodes that were ever admitted.
    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Number of nodes that are up or draining.
    pub(crate) fn serving_count(&self) -> usize {
        self.serving.len()
    }

    /// Whether some node may be down, so that a search for offline replicas can find any. The result is also true if a
    /// node was removed, because comparing two counts avoids a search of all nodes.
    pub(crate) fn has_down_node(&self) -> bool {
        self.serving.len() < self.nodes.len()
    }

    /// The node with this id.
    pub(crate) fn node(&self, id: NodeId) -> Option<&v1::NodeRecord> {
        self.nodes.get(&id)
    }

    fn nodes_not_removed(&self) -> impl Iterator<Item = &v1::NodeRecord> {
        self.nodes().filter(|node| node.state() != NodeState::Removed)
    }

    fn node_with_uuid(&self, uuid: &[u8]) -> Option<&v1::NodeRecord> {
        self.by_uuid.candidates(uuid).filter_map(|id| self.node(id)).find(|node| node.node_uuid == uuid)
    }

    /// The nodes with this name, including removed ones, ordered by id.
    fn nodes_named(&self, name: &str) -> impl Iterator<Item = &v1::NodeRecord> {
        self.by_name
            .candidates(name.as_bytes())
            .filter_map(|id| self.node(id))
            .filter(move |node| node.name == name)
    }

    /// Adds a node to the table and to its indexes.
    fn insert_node(&mut self, record: v1::NodeRecord) {
        let id = NodeId(record.node_id);
        self.by_uuid.insert(&record.node_uuid, id);
        self.by_name.insert(record.name.as_bytes(), id);
        self.nodes.insert(id, record);
    }

    /// The incarnation with which the node's replicas are valid; `None` while the node is not up (INV-FENCE).
    pub(crate) fn serving_incarnation(&self, id: NodeId) -> Option<Incarnation> {
        self.serving.get(&id).copied()
    }

    /// Applies a command to the control state. The caller must have called [`Self::advance`] with the stamp of the
    /// command, so that expired pins are gone.
    pub(super) fn apply(&mut self, stamp_ms: u64, body: &Body) -> v1::Outcome {
        match body {
            Body::BootstrapCluster(bootstrap) => self.bootstrap(stamp_ms, bootstrap),

            Body::AdmitNode(_)
            | Body::RegisterNode(_)
            | Body::NodeDown(_)
            | Body::DrainNode(_)
            | Body::RemoveNode(_)
            | Body::FinalizeVersion(_)
            | Body::RecoverCluster(_)
            | Body::ResizeDirectory(_)
                if self.cluster.is_none() =>
            {
                outcome::not_bootstrapped()
            }
            Body::AdmitNode(admit) => self.admit(stamp_ms, admit),
            Body::RegisterNode(register) => self.register(stamp_ms, register),
            Body::NodeDown(down) => self.declare_down(stamp_ms, down),
            Body::DrainNode(drain) => self.drain(stamp_ms, drain),
            Body::RemoveNode(remove) => self.remove(stamp_ms, remove),
            Body::FinalizeVersion(finalize) => self.finalize(finalize),
            Body::RecoverCluster(recover) => self.recover(stamp_ms, recover),
            Body::ResizeDirectory(resize) => self.resize(resize),
            Body::CreateSaltSecret(create) => self.create_salt_secret(create),

            Body::StartPurge(purge) => self.start_purge(purge),
            Body::ReportPurges(report) => self.report_purges(report),
            Body::ReportDrives(report) => self.report_drives(report),
            Body::DeclareDestroyed(declare) => self.declare_destroyed(declare),

            Body::PutNamespace(_)
            | Body::DeleteNamespace(_)
            | Body::PinBlocks(_)
            | Body::UnpinBlocks(_)
            | Body::PutPolicy(_)
            | Body::PutEngine(_)
            | Body::RemoveEngine(_)
            | Body::PutLayout(_)
            | Body::AdvanceTime(_) => self.apply_to_tables(body),

            _ => outcome::wrong_group(),
        }
    }

    /// Passes a command to the table that it changes: the engines, the layouts or the tenancy.
    fn apply_to_tables(&mut self, body: &Body) -> v1::Outcome {
        let Some(cluster) = &mut self.cluster else { return outcome::not_bootstrapped() };
        match body {
            Body::PutEngine(put) => self.engines.put(put, &mut cluster.engine_revision),
            Body::RemoveEngine(remove) => self.engines.remove(remove, &mut cluster.engine_revision),
            Body::PutLayout(record) => {
                let result = self.layouts.put(record, cluster.time_ms);
                if result == outcome::done(true) {
                    self.epochs.record_uses(record);
                }
                result
            }
            Body::DeleteNamespace(delete) => {
                let result = self.tenancy.apply(cluster, body);
                if result == outcome::done(true) {
                    self.epochs.remove(NamespaceId(delete.namespace_id));
                }
                result
            }
            _ => self.tenancy.apply(cluster, body),
        }
    }

    /// Advances the replicated time, and removes expired pins. The time starts at bootstrap.
    pub(super) fn advance(&mut self, stamp_ms: u64) {
        if let Some(cluster) = &mut self.cluster {
            self.tenancy.advance(cluster, stamp_ms);
        }
    }

    /// The replicated time: the latest stamp that was applied.
    pub(crate) fn time_ms(&self) -> u64 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.time_ms)
    }

    /// The record of the cluster, once it is bootstrapped.
    pub(crate) fn cluster_record(&self) -> Option<&v1::ClusterRecord> {
        self.cluster.as_ref()
    }

    /// The registered engines.
    pub(crate) fn engines(&self) -> &Engines {
        &self.engines
    }

    /// Revision of the registered engine list.
    pub(crate) fn engine_revision(&self) -> u64 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.engine_revision)
    }

    /// The layouts that engines have registered.
    pub(crate) fn layouts(&self) -> &Layouts {
        &self.layouts
    }

    /// The purge epochs of the namespaces.
    pub(crate) fn epochs(&self) -> &EpochTable {
        &self.epochs
    }

    /// Namespaces and pins.
    pub(crate) fn tenancy(&self) -> &Tenancy {
        &self.tenancy
    }

    pub(super) fn tenancy_mut(&mut self) -> &mut Tenancy {
        &mut self.tenancy
    }

    /// Creates the record of the cluster, and admits its first node. A repeated command returns the id that this node has
    /// received before. A command with another cluster id is refused.
    fn bootstrap(&mut self, stamp_ms: u64, bootstrap: &v1::BootstrapCluster) -> v1::Outcome {
        const INCOMPLETE: &str = "a cluster id or the first node is missing";
        let Ok(cluster_id) = ClusterId::try_from(&bootstrap.cluster_id[..]) else {
            return refused(RefusalReason::Malformed, INCOMPLETE);
        };
        let Some(first_node) = &bootstrap.first_node else {
            return refused(RefusalReason::Malformed, INCOMPLETE);
        };
        if let Err(error) = DirectoryGroups::new(bootstrap.directory_groups) {
            return refused(RefusalReason::Malformed, error.to_string());
        }

        match self.cluster_id() {
            Some(existing_id) if existing_id != cluster_id => {
                return refused(
                    RefusalReason::OtherCluster,
                    format!("this is cluster {existing_id} already"),
                );
            }
            Some(_) => {}
            None => {
                if first_node.node_uuid.len() != ID_BYTES {
                    return refused(RefusalReason::Malformed, "a node uuid must be 16 bytes");
                }
                self.cluster = Some(v1::ClusterRecord {
                    cluster_id: bootstrap.cluster_id.clone(),
                    next_node_id: 1,
                    directory_groups: bootstrap.directory_groups,
                    finalized_version: bootstrap.finalized_version,
                    ..Default::default()
                });
            }
        }

        // The first node repeats the command until it finds its own registration in its state.
        let admitted = self.nodes_not_removed().find(|node| node.node_uuid == first_node.node_uuid);
        match admitted {
            Some(node) => outcome::admitted(NodeId(node.node_id)),
            None => self.admit(stamp_ms, first_node),
        }
    }

    /// Stores the secret of the gateways' salts. The first secret stays, so that concurrent proposers agree on it.
    fn create_salt_secret(&mut self, create: &v1::CreateSaltSecret) -> v1::Outcome {
        let Some(cluster) = &mut self.cluster else { return outcome::not_bootstrapped() };
        if create.secret.len() != ID_BYTES {
            return refused(RefusalReason::Malformed, "a secret must be 16 bytes");
        }
        if !cluster.salt_secret.is_empty() {
            return outcome::done(false);
        }
        cluster.salt_secret = create.secret.clone();
        outcome::done(true)
    }

    /// Admits a node that asks to join, and returns its id. A node whose uuid is known keeps its id. An admitted node
    /// counts as down until it registers.
    fn admit(&mut self, stamp_ms: u64, admit: &v1::AdmitNode) -> v1::Outcome {
        let texts = [&admit.name, &admit.control_address, &admit.data_address, &admit.zone];
        if let Err(refusal) = check_texts(texts) {
            return refusal;
        }
        if admit.node_uuid.len() != ID_BYTES {
            return refused(RefusalReason::Malformed, "a node uuid must be 16 bytes");
        }

        let admitted = self.node_with_uuid(&admit.node_uuid);
        planted_bug!(AdmittedTwice => let admitted = None);
        match admitted {
            Some(node) => self.admit_again(NodeId(node.node_id), admit),
            None => self.admit_new(stamp_ms, admit),
        }
    }

    /// Handles a repeated request to join: updates the name and the addresses of the node, and returns its existing id
    /// (INV-IDEMPOTENT). Refuses a node that was removed, or that has registered since.
    fn admit_again(&mut self, id: NodeId, admit: &v1::AdmitNode) -> v1::Outcome {
        let node = self.nodes.get_mut(&id).expect("the id is from the table");
        if node.is_expired {
            let detail = format!("node {id} was removed because it did not register in time");
            return refused(RefusalReason::OldFolder, detail);
        }
        if node.state() == NodeState::Removed {
            let detail = format!(
                "node {id} was removed permanently; to join again, start it with an empty data directory"
            );
            return refused(RefusalReason::NodeRemoved, detail);
        }
        // A node that has registered asks to join again, so its data directory is a copy from before it joined. That copy is
        // missing the node's votes.
        if node.incarnation > 0 {
            let detail = format!("node {id} has registered since its data directory was in this state");
            return refused(RefusalReason::OldFolder, detail);
        }

        // Until the node registers, it can only be reached at the address of its last request to join.
        self.by_name.update(&mut node.name, &admit.name, id);
        node.control_address = admit.control_address.clone();
        node.data_address = admit.data_address.clone();
        node.zone = admit.zone.clone();
        node.storage_only = admit.storage_only;
        outcome::admitted(id)
    }

    /// Adds the record of a node with an unknown uuid, under the next id. Absent nodes with the same name are marked as
    /// replaced. The node is refused if a running node has its name, or if the cluster is full.
    fn admit_new(&mut self, stamp_ms: u64, admit: &v1::AdmitNode) -> v1::Outcome {
        planted_bug!(IdentityReused => if let Some(node) = self.nodes_named(&admit.name).next() { return outcome::admitted(NodeId(node.node_id)) });
        if let Err(refusal) = self.replace_namesakes(stamp_ms, admit) {
            return refusal;
        }
        // Removed nodes stay in the table but do not count. The first comparison saves the search of all nodes.
        if self.nodes.len() >= limits::NODES_MAX && self.nodes_not_removed().count() >= limits::NODES_MAX {
            let detail = format!("a cluster has at most {} nodes", limits::NODES_MAX);
            return refused(RefusalReason::ClusterFull, detail);
        }

        let Some(cluster) = &mut self.cluster else { return outcome::not_bootstrapped() };
        let id = NodeId(cluster.next_node_id);
        cluster.next_node_id += 1;
        self.insert_node(v1::NodeRecord {
            node_id: id.0,
            node_uuid: admit.node_uuid.clone(),
            name: admit.name.clone(),
            control_address: admit.control_address.clone(),
            data_address: admit.data_address.clone(),
            zone: admit.zone.clone(),
            storage_only: admit.storage_only,
            state: NodeState::Down.into(),
            changed_at_ms: stamp_ms,
            ..Default::default()
        });
        outcome::admitted(id)
    }

    /// Registers a process as the one that serves for its node, and records its addresses and capacities. The outcome has
    /// the node's incarnation, which is new unless this process serves already.
    fn register(&mut self, stamp_ms: u64, register: &v1::RegisterNode) -> v1::Outcome {
        if let Err(refusal) = check_registration_fields(register) {
            return refusal;
        }
        let id = NodeId(register.node_id);
        let finalized_version = self.finalized_version();
        let Some(node) = self.nodes.get_mut(&id) else {
            return refused(RefusalReason::UnknownNode, format!("node {id} was never admitted"));
        };
        if let Err(refusal) = check_registering_process(node, register, finalized_version) {
            return refusal;
        }

        // The process that serves keeps its incarnation when it repeats the command (INV-IDEMPOTENT).
        let is_repeated = is_serving(node) && node.boot_id == register.boot_id;
        if !is_repeated {
            begin_incarnation(node, &register.boot_id, stamp_ms);
        }

        node.is_replaced = false;
        node.are_drives_released = false;
        self.by_name.update(&mut node.name, &register.name, id);
        node.control_address = register.control_address.clone();
        node.data_address = register.data_address.clone();
        node.host_capacity_bytes = register.host_capacity_bytes;
        node.nvme_capacity_bytes = register.nvme_capacity_bytes;
        node.zone = register.zone.clone();
        node.command_version = register.command_version;
        node.storage_only = register.storage_only;
        node.is_cold = register.is_cold;
        node.is_stopping = register.is_stopping;
        node.rdma_address = register.rdma_address.clone();
        node.start_count = register.start_count.max(node.start_count);

        self.serving.insert(id, Incarnation(node.incarnation));
        outcome::registered(node.incarnation)
    }

    /// Whether the process `boot_id` runs on a copy of its node's data directory from before the node's last registration.
    /// Such a copy has lost votes and entries. A `start_count` of zero is always accepted, because benchmarks and test tools
    /// do not count their starts.
    pub(crate) fn has_old_folder(&self, id: NodeId, boot_id: &[u8], start_count: u64) -> bool {
        self.node(id).is_some_and(|node| has_old_folder(node, boot_id, start_count))
    }

    /// Marks a node as down, which hides all its replicas. A command for another incarnation has no effect.
    fn declare_down(&mut self, stamp_ms: u64, down: &v1::NodeDown) -> v1::Outcome {
        let id = NodeId(down.node_id);
        let Some(node) = self.nodes.get_mut(&id) else {
            return refused(RefusalReason::UnknownNode, format!("node {id} was never admitted"));
        };
        if node.incarnation != down.incarnation || !is_serving(node) {
            return outcome::declared_down(false);
        }
        node.set_state(NodeState::Down);
        node.changed_at_ms = stamp_ms;
        self.serving.remove(&id);
        outcome::declared_down(true)
    }

    /// Appends the value of a record to `out`. Returns false if there is no such record.
    pub(super) fn read_record(&self, key: &RecordKey, out: &mut Vec<u8>) -> bool {
        match key {
            RecordKey::Cluster => encode_if_present(self.cluster.as_ref(), out),
            RecordKey::Node(id) => encode_if_present(self.nodes.get(id), out),
            RecordKey::Engine(revision) => self.engines.read_record(*revision, out),
            RecordKey::Layout(namespace, id) => self.layouts.read_record(*namespace, id, out),
            RecordKey::Epochs(namespace) => self.epochs.read_record(*namespace, out),
            _ => self.tenancy.read_record(key, out),
        }
    }

    /// Restores one record of a snapshot.
    pub(super) fn restore(&mut self, key: RecordKey, value: &[u8]) -> Result<(), RecordError> {
        match key {
            RecordKey::Cluster => self.restore_cluster(value),
            RecordKey::Node(id) => self.restore_node(id, value),
            RecordKey::Engine(revision) => self.engines.restore(revision, value),
            RecordKey::Layout(namespace, id) => self.restore_layout(namespace, id, value),
            RecordKey::Epochs(namespace) => self.epochs.restore(namespace, value),
            _ => self.tenancy.restore(key, value),
        }
    }

    /// A snapshot from before purge epochs has no model tag uses. They are derived as from the log, so that members agree
    /// wherever their snapshots end. In a later snapshot, the epoch record follows and replaces them.
    fn restore_layout(
        &mut self,
        namespace: NamespaceId,
        id: LayoutRecordId,
        value: &[u8],
    ) -> Result<(), RecordError> {
        let record = self.layouts.restore(namespace, id, value)?;
        // The layouts of a deleted namespace remain, but its epochs do not.
        if record.model_tag == 0 && self.tenancy.namespaces().find(namespace).is_some() {
            self.epochs.record_uses(&record);
        }
        Ok(())
    }

    fn restore_cluster(&mut self, value: &[u8]) -> Result<(), RecordError> {
        let record =
            v1::ClusterRecord::decode(value).map_err(|_| RecordError("the cluster record is unreadable"))?;
        if record.cluster_id.len() != ID_BYTES {
            return Err(RecordError("the cluster id is not 16 bytes"));
        }
        if DirectoryGroups::new(record.directory_groups).is_err() {
            return Err(RecordError("the cluster has an invalid number of directory groups"));
        }
        self.cluster = Some(record);
        Ok(())
    }

    fn restore_node(&mut self, id: NodeId, value: &[u8]) -> Result<(), RecordError> {
        let record = v1::NodeRecord::decode(value).map_err(|_| RecordError("a node record is unreadable"))?;
        if record.node_id != id.0 {
            return Err(RecordError("a node record has another id than its key"));
        }
        if is_serving(&record) {
            self.serving.insert(id, Incarnation(record.incarnation));
        }
        self.insert_node(record);
        Ok(())
    }

    /// Adds all records to a digest of the state.
    pub(super) fn hash_state(&self, hasher: &mut impl Hasher) {
        let mut record = Vec::new();
        for key in self.record_keys() {
            record.clear();
            self.read_record(&key, &mut record);
            hasher.write(&key.encode());
            hasher.write(&record);
        }
    }

    /// The keys of all records.
    pub(super) fn record_keys(&self) -> Vec<RecordKey> {
        let mut keys = Vec::new();
        if self.cluster.is_some() {
            keys.push(RecordKey::Cluster);
        }
        keys.extend(self.nodes.keys().map(|id| RecordKey::Node(*id)));
        keys.extend(self.engines.record_keys());
        keys.extend(self.tenancy.record_keys());
        keys.extend(self.layouts.record_keys());
        keys.extend(self.epochs.record_keys());
        keys
    }
}

/// Whether the replicas of a node in this state are valid.
pub(crate) fn is_serving(node: &v1::NodeRecord) -> bool {
    matches!(node.state(), NodeState::Up | NodeState::Draining)
}

/// Whether the cluster no longer waits for a node: the node was removed, or is down and was replaced.
pub(crate) fn is_retired(node: &v1::NodeRecord) -> bool {
    node.state() == NodeState::Removed || node.is_replaced
}

/// Whether a process uses an old copy of its node's data directory. The process that registered last has the recorded start
/// count, and any later process with the same data directory has a higher count.
fn has_old_folder(node: &v1::NodeRecord, boot_id: &[u8], start_count: u64) -> bool {
    planted_bug!(OldFolderAccepted => return false);
    node.boot_id != boot_id && (1..=node.start_count).contains(&start_count)
}

/// Limits the length of a node's strings, so that no node can fill the cluster state (INV-BOUND).
fn check_texts(texts: [&String; 4]) -> Result<(), v1::Outcome> {
    let limit = limits::NODE_TEXT_BYTES_MAX;
    if texts.iter().any(|text| text.len() > limit) {
        let detail = format!("a name, zone or address is longer than {limit} bytes");
        return Err(refused(RefusalReason::Malformed, detail));
    }
    Ok(())
}

/// Refuses a registration that is malformed, whatever the state.
fn check_registration_fields(register: &v1::RegisterNode) -> Result<(), v1::Outcome> {
    check_texts([&register.name, &register.control_address, &register.data_address, &register.zone])?;
    if register.rdma_address.len() > limits::RDMA_ADDRESS_BYTES_MAX {
        let detail = format!("the RDMA addresses are longer than {} bytes", limits::RDMA_ADDRESS_BYTES_MAX);
        return Err(refused(RefusalReason::Malformed, detail));
    }
    if register.boot_id.len() != ID_BYTES {
        return Err(refused(RefusalReason::Malformed, "a boot id must be 16 bytes"));
    }
    Ok(())
}

/// Refuses a process that must not serve with the identity of `node`: the node was removed, the build is older than the
/// cluster's version, a later process has replaced this one, or the data directory is an old copy.
fn check_registering_process(
    node: &v1::NodeRecord,
    register: &v1::RegisterNode,
    finalized_version: u32,
) -> Result<(), v1::Outcome> {
    let id = NodeId(register.node_id);
    if node.state() == NodeState::Removed {
        return Err(refused(RefusalReason::NodeRemoved, format!("node {id} was removed permanently")));
    }
    if register.command_version < finalized_version {
        let detail = format!(
            "the cluster is at version {finalized_version} and this build knows {}: start a newer build",
            register.command_version
        );
        return Err(refused(RefusalReason::Version, detail));
    }
    // A replaced process cannot register again, even if its request was only delayed. It may use a copy of the data
    // directory, and two processes must never serve with one identity (INV-FENCE).
    if node.retired_boot_ids.contains(&register.boot_id) {
        return Err(outcome::superseded(Incarnation(node.incarnation)));
    }
    if has_old_folder(node, &register.boot_id, register.start_count) {
        let detail = format!(
            "the data directory of node {id} is older than its last registration: it was restored or copied"
        );
        return Err(refused(RefusalReason::OldFolder, detail));
    }
    Ok(())
}

/// Lets the process with `boot_id` serve under a new incarnation, which invalidates all earlier reports (INV-FENCE). The
/// boot id of the previous process is remembered, so that this process cannot register again.
fn begin_incarnation(node: &mut v1::NodeRecord, boot_id: &Bytes, stamp_ms: u64) {
    let previous_boot_id = std::mem::replace(&mut node.boot_id, boot_id.clone());
    let replaces_process = !previous_boot_id.is_empty() && previous_boot_id != *boot_id;
    if replaces_process {
        if node.retired_boot_ids.len() >= RETIRED_BOOT_IDS_MAX {
            node.retired_boot_ids.remove(0);
        }
        node.retired_boot_ids.push(previous_boot_id);
    }

    node.incarnation += 1;
    planted_bug!(IncarnationKept => node.incarnation = (node.incarnation - 1).max(1));
    node.set_state(if node.draining { NodeState::Draining } else { NodeState::Up });
    node.changed_at_ms = stamp_ms;
}
