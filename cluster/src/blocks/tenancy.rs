//! Namespaces, policy, pins, retentions and registered engines: commands of callers and operators, and reads.

use std::collections::BTreeSet;
use std::time::Instant;

use futures::future::try_join_all;
use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, BlockKey, GroupId, NamespaceId, Priority, Retention, v1};

use crate::error::{CommandError, ProposeError};
use crate::node::{Freshness, LocalNode};
use crate::state::{Control, State, command};

/// The state of a pin that the cluster has granted, such as its expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PinResult {
    /// Replicated time at which the pin expires.
    pub expires_at_ms: u64,
    /// Bytes that the namespace pins now.
    pub pinned_bytes: u64,
    /// Bytes that the namespace may pin.
    pub pin_quota_bytes: u64,
    /// Number of the pin's blocks that are not stored. Each is pinned as soon as it is stored.
    pub absent_blocks: usize,
}

/// The size with which a pin is charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PinCharge {
    size_bytes: u64,
    absent_blocks: usize,
}

impl LocalNode {
    pub(crate) async fn put_namespace(
        &self,
        spec: v1::NamespaceSpec,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        self.change_control(Body::PutNamespace(v1::PutNamespace { spec: Some(spec) }), deadline).await
    }

    pub(crate) async fn put_engine(
        &self,
        engine: v1::Engine,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        self.change_control(Body::PutEngine(v1::PutEngine { engine: Some(engine) }), deadline).await
    }

    pub(crate) async fn remove_engine(
        &self,
        engine: v1::Engine,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        self.change_control(Body::RemoveEngine(v1::RemoveEngine { engine: Some(engine) }), deadline).await
    }

    pub(crate) fn engines(&self, known_revision: u64) -> Option<(u64, Vec<v1::Engine>)> {
        let list = |control: &Control| {
            let revision = control.engine_revision();
            (revision != known_revision).then(|| (revision, control.engines().all().cloned().collect()))
        };
        self.read_local_control(list).flatten()
    }

    pub(crate) fn find_namespace(&self, name: &str) -> Option<NamespaceId> {
        let find = |control: &Control| {
            control.tenancy().namespaces().find_by_name(name).map(|spec| NamespaceId(spec.namespace_id))
        };
        self.read_local_control(find).flatten()
    }

    pub(crate) fn default_retention(&self, namespace: NamespaceId) -> Retention {
        let default = self.read_local_control(|control| {
            let spec = control.tenancy().namespaces().find(namespace)?;
            let priority =
                u8::try_from(spec.default_priority).ok().and_then(|value| Priority::new(value).ok())?;
            let duration_ms = Some(spec.default_duration_ms).filter(|duration_ms| *duration_ms > 0);
            Some(Retention { priority, duration_ms })
        });
        default.flatten().unwrap_or_default()
    }

    pub(crate) async fn delete_namespace(&self, name: &str, deadline: Instant) -> Result<bool, CommandError> {
        // Without a leader this node may not know a new namespace yet, and would report that it does not exist.
        if !self.refresh_control(deadline).await {
            let (group, unreachable) = (GroupId::CONTROL, self.unreachable_voters(&self.control));
            return Err(ProposeError::NoLeader { group, unreachable }.into());
        }
        let id = self.read_local_control(|control| {
            control.tenancy().namespaces().find_by_name(name).map(|spec| spec.namespace_id)
        });
        let Some(namespace_id) = id.flatten() else { return Ok(false) };
        self.change_control(Body::DeleteNamespace(v1::DeleteNamespace { namespace_id }), deadline).await
    }

    pub(crate) async fn refresh_control(&self, deadline: Instant) -> bool {
        self.read_control(&Freshness::Linearizable, deadline, |_| ()).await.is_ok()
    }

    pub(crate) fn namespaces(&self) -> Vec<v1::NamespaceUse> {
        let list = |control: &Control| {
            let tenancy = control.tenancy();
            let in_use = |spec: &v1::NamespaceSpec| v1::NamespaceUse {
                pinned_bytes: tenancy.pins().usage(NamespaceId(spec.namespace_id)).bytes,
                spec: Some(spec.clone()),
            };
            tenancy.namespaces().all().map(in_use).collect()
        };
        self.read_local_control(list).unwrap_or_default()
    }

    pub(crate) async fn put_policy(
        &self,
        policy: v1::ClusterPolicy,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        self.change_control(Body::PutPolicy(v1::PutPolicy { policy: Some(policy) }), deadline).await
    }

    pub(crate) fn policy(&self) -> v1::ReadPolicyResponse {
        let record = self.read_local_control(|control| control.cluster_record().cloned()).flatten();
        let record = record.unwrap_or_default();
        v1::ReadPolicyResponse {
            policy: Some(record.policy.unwrap_or_default()),
            finalized_version: record.finalized_version,
        }
    }

    pub(crate) async fn pin(
        &self,
        namespace: NamespaceId,
        pin_id: [u8; 16],
        keys: &[BlockKey],
        ttl_ms: u64,
        local_len: impl Fn(&BlockId) -> Option<u32>,
        deadline: Instant,
    ) -> Result<PinResult, CommandError> {
        let charge = if keys.is_empty() {
            PinCharge::default()
        } else {
            self.pin_charge(namespace, keys, local_len, deadline).await?
        };
        let pin = v1::PinBlocks {
            pin_id: pin_id.to_vec().into(),
            namespace_id: namespace.0,
            keys: command::pack_keys(keys),
            size_bytes: charge.size_bytes,
            ttl_ms,
        };
        let (log_index, kind) =
            self.commit(GroupId::CONTROL, command::new(Body::PinBlocks(pin)), deadline).await?;
        let Kind::Pinned(pinned) = kind else { return Err(CommandError::unexpected(&kind)) };
        self.wait_applied(GroupId::CONTROL, log_index, deadline).await.ok();
        let quota = |control: &Control| {
            control.tenancy().namespaces().find(namespace).map_or(0, |spec| spec.pin_quota_bytes)
        };
        Ok(PinResult {
            expires_at_ms: pinned.expires_at_ms,
            pinned_bytes: pinned.pinned_bytes,
            pin_quota_bytes: self.read_local_control(quota).unwrap_or_default(),
            absent_blocks: charge.absent_blocks,
        })
    }

    pub(crate) async fn unpin(
        &self,
        namespace: NamespaceId,
        pin_id: [u8; 16],
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let unpin = v1::UnpinBlocks { pin_id: pin_id.to_vec().into(), namespace_id: namespace.0 };
        self.change_control(Body::UnpinBlocks(unpin), deadline).await
    }

    pub(crate) fn pins(&self, namespace: NamespaceId) -> v1::ListPinsResponse {
        let list = |control: &Control| {
            let (pins, namespaces) = (control.tenancy().pins(), control.tenancy().namespaces());
            let listed = pins.in_namespace(namespace).map(|(id, pin)| v1::Pin {
                pin_id: id.to_vec().into(),
                blocks: u32::try_from(pin.keys.len()).unwrap_or(u32::MAX),
                size_bytes: pin.size_bytes,
                expires_at_ms: pin.expires_at_ms,
            });
            v1::ListPinsResponse {
                pins: listed.collect(),
                pinned_bytes: pins.usage(namespace).bytes,
                pin_quota_bytes: namespaces.find(namespace).map_or(0, |spec| spec.pin_quota_bytes),
                time_ms: control.time_ms(),
            }
        };
        self.read_local_control(list).unwrap_or_default()
    }

    pub(crate) async fn set_retention(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        retention: Retention,
        deadline: Instant,
    ) -> Result<(), CommandError> {
        self.check_namespace(namespace)?;
        let set = self.wait_for_directory_groups(deadline).await?;
        let mut shares: Vec<Vec<&BlockKey>> = vec![Vec::new(); set.groups.len()];
        for key in keys {
            shares[set.partitioning.position_of(key)].push(key);
        }
        let shares_by_group = set.partitioning.ids().zip(shares).filter(|(_, share)| !share.is_empty());
        try_join_all(shares_by_group.map(async |(group, share)| {
            let set = v1::SetRetention {
                namespace_id: namespace.0,
                keys: command::pack_keys(share),
                priority: u32::from(retention.priority.value()),
                duration_ms: retention.duration_ms.unwrap_or(0),
            };
            match self.commit(group, command::new(Body::SetRetention(set)), deadline).await?.1 {
                Kind::Done(_) => Ok(()),
                other => Err(CommandError::unexpected(&other)),
            }
        }))
        .await?;
        Ok(())
    }

    pub(super) fn check_namespace(&self, namespace: NamespaceId) -> Result<(), CommandError> {
        let is_known = |control: &Control| control.tenancy().namespaces().find(namespace).is_some();
        match self.read_local_control(is_known) {
            Some(true) => Ok(()),
            _ => Err(CommandError::unknown_namespace(namespace)),
        }
    }

    /// Commits a command to the control group, and waits until this node has applied it.
    pub(crate) async fn change_control(&self, body: Body, deadline: Instant) -> Result<bool, CommandError> {
        let (log_index, kind) = self.commit(GroupId::CONTROL, command::new(body), deadline).await?;
        let Kind::Done(done) = kind else { return Err(CommandError::unexpected(&kind)) };
        self.wait_applied(GroupId::CONTROL, log_index, deadline).await.ok();
        Ok(done.changed)
    }

    /// Size of the blocks of a pin. Blocks of one pin have the same layout and therefore the same size, so a block that
    /// is not stored is charged like the largest stored one. Each store enforces the quota on the real sizes too, and
    /// counts at least a sector for a block.
    async fn pin_charge(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        local_len: impl Fn(&BlockId) -> Option<u32>,
        deadline: Instant,
    ) -> Result<PinCharge, CommandError> {
        let ids: BTreeSet<BlockId> = keys.iter().map(|key| BlockId { namespace, key: *key }).collect();
        let elsewhere: Vec<BlockKey> =
            ids.iter().filter(|id| local_len(id).is_none()).map(|id| id.key).collect();
        let details = if elsewhere.is_empty() {
            Vec::new()
        } else {
            self.block_details(namespace, &elsewhere, deadline).await?
        };
        let lens =
            ids.iter().filter_map(local_len).chain(details.iter().filter_map(|block| block.payload_len));
        let lens: Vec<u64> =
            lens.take(ids.len()).map(|len| u64::from(len).max(SECTOR_BYTES as u64)).collect();
        let largest = lens.iter().max().ok_or(CommandError::NothingHeld)?;
        let absent_blocks = ids.len() - lens.len();
        let size_bytes = lens.iter().sum::<u64>() + largest * absent_blocks as u64;
        Ok(PinCharge { size_bytes, absent_blocks })
    }

    /// Reads this node's copy of the control state without waiting for a leader. No log entry is applied while `read`
    /// runs.
    pub(crate) fn read_local_control<T>(&self, read: impl FnOnce(&Control) -> T) -> Option<T> {
        let replicated = self.control_state();
        match &replicated.state {
            State::Control(control) => Some(read(control)),
            State::Directory(_) => None,
        }
    }
}
