//! Namespaces and pins: client commands, operator commands and reads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::{RAFT_ELECTION_MS_MAX, SECTOR_BYTES};
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, BlockKey, GroupId, NamespaceId, Priority, Retention, v1};

use crate::error::{CommandError, ProposeError};
use crate::node::{ControlState, Leaders, NodeParts, Proposer, Reads};
use crate::roles::Roles;
use crate::state::{Control, command};

/// Longest time for which a pin waits until the directory lists one of its blocks. It covers a leader election.
const LISTING_WAIT_MAX: Duration = Duration::from_secs(5);
const _: () = assert!(2 * (RAFT_ELECTION_MS_MAX as u128) < LISTING_WAIT_MAX.as_millis());
/// Pause between two reads of the directory during that wait.
const LISTING_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Pause before a new namespace is proposed again in a recovered cluster, which gains one id per second.
const ID_POLL_INTERVAL: Duration = Duration::from_millis(250);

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

/// Reads and changes the cluster's namespaces and pins on behalf of this node's clients.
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

    /// Returns the id of the namespace with this name, according to the local control state.
    pub(crate) fn find_namespace(&self, name: &str) -> Option<NamespaceId> {
        let control = self.control.read();
        control.tenancy().namespaces().find_by_name(name).map(|spec| NamespaceId(spec.namespace_id))
    }

    /// Returns the name of a namespace; `None` if it does not exist.
    pub(crate) fn namespace_name(&self, namespace: NamespaceId) -> Option<String> {
        Some(self.control.read().tenancy().namespaces().find(namespace)?.name.clone())
    }

    /// Returns the retention of a namespace's blocks that are put without one. An unknown namespace, or one with an
    /// invalid priority, has `Retention::default()`.
    pub(crate) fn default_retention(&self, namespace: NamespaceId) -> Retention {
        let control = self.control.read();
        let Some(spec) = control.tenancy().namespaces().find(namespace) else { return Retention::default() };
        retention_from_wire(spec.default_priority, spec.default_duration_ms).unwrap_or_default()
    }

    pub(crate) fn max_age_ms(&self, namespace: NamespaceId) -> Option<u64> {
        let max_age_ms = self.control.read().tenancy().namespaces().find(namespace)?.max_age_ms;
        if max_age_ms == 0 { None } else { Some(max_age_ms) }
    }

    /// Creates or changes a namespace, and returns whether anything has changed. In a recovered cluster, a new namespace
    /// waits for its id until the deadline.
    pub(crate) async fn put_namespace(
        &self,
        spec: v1::NamespaceSpec,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        // The refusal must not rest on a state from before the finalization.
        if self.may_reuse_id(&spec) {
            self.reads.refresh_control(deadline).await?;
        }
        if self.may_reuse_id(&spec) {
            let detail = "the cluster was recovered, so a new namespace could get the id and the blocks of a lost one; \
                run `hearth upgrade finalize` first";
            return Err(CommandError::Refused { reason: v1::RefusalReason::Version, detail: detail.into() });
        }

        let put = Body::PutNamespace(v1::PutNamespace { spec: Some(spec) });
        loop {
            let result = self.proposer.change_control(put.clone(), deadline).await;
            let is_early =
                matches!(result, Err(CommandError::Refused { reason: v1::RefusalReason::TooEarly, .. }));
            if !is_early || Instant::now() + ID_POLL_INTERVAL >= deadline {
                return result;
            }
            tokio::time::sleep(ID_POLL_INTERVAL).await;
        }
    }

    /// Deletes the namespace with this name. Returns false if there is none.
    pub(crate) async fn delete_namespace(&self, name: &str, deadline: Instant) -> Result<bool, CommandError> {
        // Without a leader this node may not know a new namespace yet, and would report that it does not exist.
        if self.reads.refresh_control(deadline).await.is_err() {
            let unreachable = self.leaders.unreachable_voters(GroupId::CONTROL);
            return Err(ProposeError::NoLeader { group: GroupId::CONTROL, unreachable }.into());
        }

        let Some(namespace) = self.find_namespace(name) else { return Ok(false) };
        let delete = v1::DeleteNamespace { namespace_id: namespace.0 };
        self.proposer.change_control(Body::DeleteNamespace(delete), deadline).await
    }

    /// Whether `spec` creates a namespace in a recovered cluster that cannot take its ids from the clock yet. Another
    /// recovery of the same metadata may have issued the next id (INV-TENANT).
    fn may_reuse_id(&self, spec: &v1::NamespaceSpec) -> bool {
        let control = self.control.read();
        let is_new =
            spec.namespace_id == 0 && control.tenancy().namespaces().find_by_name(&spec.name).is_none();
        let was_recovered = control.cluster_record().is_some_and(|cluster| !cluster.former_epochs.is_empty());
        is_new && was_recovered && control.finalized_version() < command::SECOND_VERSION
    }

    /// Every namespace, with the bytes that it pins.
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

    /// Pins blocks for `ttl_ms`. Without keys, the pin with this id is renewed. `local_len` returns the length of a block's
    /// payload, if this node has the block.
    pub(crate) async fn pin(
        &self,
        namespace: NamespaceId,
        pin_id: [u8; 16],
        keys: &[BlockKey],
        ttl_ms: u64,
        local_len: impl Fn(&BlockId) -> Option<u32>,
        deadline: Instant,
    ) -> Result<PinResult, CommandError> {
        // A renewal keeps the size of the pin.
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

        let command = command::new(Body::PinBlocks(pin));
        let (log_index, kind) = self.proposer.commit(GroupId::CONTROL, command, deadline).await?;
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

    /// The pins of a namespace, with its usage and its quota.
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

    /// Computes the bytes that a pin of `keys` counts against the namespace's quota, and how many of its blocks are not
    /// stored. Fails with `NothingHeld` if none of the blocks is stored, even after a wait for the directory.
    ///
    /// Blocks in one pin have the same layout and therefore the same size, so a block that is not stored is charged like the
    /// largest stored one. Each store enforces the quota on the real sizes too, and counts at least a sector for a block.
    async fn pin_charge(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        local_len: impl Fn(&BlockId) -> Option<u32>,
        deadline: Instant,
    ) -> Result<PinCharge, CommandError> {
        let ids: BTreeSet<BlockId> = keys.iter().map(|key| BlockId { namespace, key: *key }).collect();
        // The other half of the time is left for the commit, or for the response that nothing is stored.
        let now = Instant::now();
        let wait_until = now + LISTING_WAIT_MAX.min(deadline.saturating_duration_since(now) / 2);

        // A node acknowledges a put before it reports the block. A pin may therefore arrive before the directory lists
        // the blocks that its caller has put on another node.
        let mut stored_lens = self.stored_lens(namespace, &ids, &local_len, deadline).await?;
        while stored_lens.is_empty() && Instant::now() + LISTING_POLL_INTERVAL < wait_until {
            tokio::time::sleep(LISTING_POLL_INTERVAL).await;
            stored_lens = self.stored_lens(namespace, &ids, &local_len, deadline).await?;
        }

        let stored_sizes: Vec<u64> =
            stored_lens.into_iter().map(|len| u64::from(len).max(SECTOR_BYTES as u64)).collect();
        let largest_bytes = stored_sizes.iter().max().ok_or(CommandError::NothingHeld)?;
        let stored_bytes: u64 = stored_sizes.iter().sum();
        let absent_blocks = ids.len() - stored_sizes.len();
        let size_bytes = stored_bytes + largest_bytes * absent_blocks as u64;
        Ok(PinCharge { size_bytes, absent_blocks })
    }

    /// Returns the payload length of each stored block among `ids`, in any order. The lengths come from this node's store
    /// (`local_len`), or else from the directory.
    async fn stored_lens(
        &self,
        namespace: NamespaceId,
        ids: &BTreeSet<BlockId>,
        local_len: impl Fn(&BlockId) -> Option<u32>,
        deadline: Instant,
    ) -> Result<Vec<u32>, CommandError> {
        let mut lens = Vec::new();
        let mut remote_keys = Vec::new();
        for id in ids {
            match local_len(id) {
                Some(len) => lens.push(len),
                None => remote_keys.push(id.key),
            }
        }
        if !remote_keys.is_empty() {
            let remote_blocks = self.roles.current().block_details(namespace, &remote_keys, deadline).await?;
            lens.extend(remote_blocks.iter().filter_map(|block| block.payload_len));
        }
        Ok(lens)
    }
}

/// Refuses a namespace that does not exist.
pub(super) fn check_namespace(control: &Control, namespace: NamespaceId) -> Result<(), CommandError> {
    match control.tenancy().namespaces().find(namespace) {
        Some(_) => Ok(()),
        None => Err(CommandError::unknown_namespace(namespace)),
    }
}

/// Converts a namespace's default retention. Returns `None` if the priority is out of range.
fn retention_from_wire(priority: u32, duration_ms: u64) -> Option<Retention> {
    let priority = u8::try_from(priority).ok()?;
    let priority = Priority::new(priority).ok()?;
    // A zero duration means no expiry.
    let duration_ms = if duration_ms == 0 { None } else { Some(duration_ms) };
    Some(Retention { priority, duration_ms })
}

/// Bytes that a namespace may pin; zero if it does not exist.
pub(super) fn pin_quota_bytes(control: &Control, namespace: NamespaceId) -> u64 {
    control.tenancy().namespaces().find(namespace).map_or(0, |spec| spec.pin_quota_bytes)
}
