//! Namespaces and pins: commands of callers and operators, and reads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, BlockKey, GroupId, NamespaceId, Priority, Retention, v1};

use crate::error::{CommandError, ProposeError};
use crate::node::{ControlState, Leaders, NodeParts, Proposer, Reads};
use crate::roles::Roles;
use crate::state::{Control, command};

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

/// The namespaces of the cluster, and what each of them keeps.
#[derive(Debug)]
pub(crate) struct TenancyCalls {
    control: Arc<ControlState>,
    leaders: Arc<Leaders>,
    reads: Arc<Reads>,
    proposer: Arc<Proposer>,
    roles: Arc<Roles>,
}

impl TenancyCalls {
    pub(crate) fn new(parts: &NodeParts, roles: Arc<Roles>) -> Self {
        Self {
            control: parts.control.clone(),
            leaders: parts.leaders.clone(),
            reads: parts.reads.clone(),
            proposer: parts.proposer.clone(),
            roles,
        }
    }

    pub(crate) fn find_namespace(&self, name: &str) -> Option<NamespaceId> {
        let control = self.control.read();
        control.tenancy().namespaces().find_by_name(name).map(|spec| NamespaceId(spec.namespace_id))
    }

    pub(crate) fn default_retention(&self, namespace: NamespaceId) -> Retention {
        let control = self.control.read();
        let Some(spec) = control.tenancy().namespaces().find(namespace) else { return Retention::default() };
        retention_from_wire(spec.default_priority, spec.default_duration_ms).unwrap_or_default()
    }

    pub(crate) async fn delete_namespace(&self, name: &str, deadline: Instant) -> Result<bool, CommandError> {
        // Without a leader this node may not know a new namespace yet, and would report that it does not exist.
        if self.reads.refresh_control(deadline).await.is_err() {
            let group = GroupId::CONTROL;
            return Err(ProposeError::NoLeader {
                group,
                unreachable: self.leaders.unreachable_voters(group),
            }
            .into());
        }
        let Some(namespace) = self.find_namespace(name) else { return Ok(false) };
        let delete = v1::DeleteNamespace { namespace_id: namespace.0 };
        self.proposer.change_control(Body::DeleteNamespace(delete), deadline).await
    }

    pub(crate) fn namespaces(&self) -> Vec<v1::NamespaceUse> {
        let control = self.control.read();
        let tenancy = control.tenancy();
        let mut namespaces = Vec::new();
        for spec in tenancy.namespaces().all() {
            let pinned_bytes = tenancy.pins().usage(NamespaceId(spec.namespace_id)).bytes;
            namespaces.push(v1::NamespaceUse { pinned_bytes, spec: Some(spec.clone()) });
        }
        namespaces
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
            self.proposer.commit(GroupId::CONTROL, command::new(Body::PinBlocks(pin)), deadline).await?;
        let Kind::Pinned(pinned) = kind else { return Err(CommandError::unexpected(&kind)) };
        // The pin is committed, even if this node has not applied it in time.
        self.reads.wait_applied(GroupId::CONTROL, log_index, deadline).await.ok();
        Ok(PinResult {
            expires_at_ms: pinned.expires_at_ms,
            pinned_bytes: pinned.pinned_bytes,
            pin_quota_bytes: pin_quota_bytes(&self.control.read(), namespace),
            absent_blocks: charge.absent_blocks,
        })
    }

    pub(crate) fn pins(&self, namespace: NamespaceId) -> v1::ListPinsResponse {
        let control = self.control.read();
        let pins = control.tenancy().pins();
        let listed = pins.in_namespace(namespace).map(|(id, pin)| v1::Pin {
            pin_id: id.to_vec().into(),
            blocks: u32::try_from(pin.keys.len()).unwrap_or(u32::MAX),
            size_bytes: pin.size_bytes,
            expires_at_ms: pin.expires_at_ms,
        });
        v1::ListPinsResponse {
            pins: listed.collect(),
            pinned_bytes: pins.usage(namespace).bytes,
            pin_quota_bytes: pin_quota_bytes(&control, namespace),
            time_ms: control.time_ms(),
        }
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
            self.roles.current().block_details(namespace, &elsewhere, deadline).await?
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
}

/// Refuses a namespace that does not exist.
pub(super) fn check_namespace(control: &Control, namespace: NamespaceId) -> Result<(), CommandError> {
    match control.tenancy().namespaces().find(namespace) {
        Some(_) => Ok(()),
        None => Err(CommandError::unknown_namespace(namespace)),
    }
}

/// Returns `None` if the priority is out of range. A duration of zero stands for no end.
fn retention_from_wire(priority: u32, duration_ms: u64) -> Option<Retention> {
    let priority = Priority::new(u8::try_from(priority).ok()?).ok()?;
    Some(Retention { priority, duration_ms: (duration_ms > 0).then_some(duration_ms) })
}

fn pin_quota_bytes(control: &Control, namespace: NamespaceId) -> u64 {
    control.tenancy().namespaces().find(namespace).map_or(0, |spec| spec.pin_quota_bytes)
}
