//! Claims and pins that are granted right after the loss of a leader, and that must survive later faults.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use anyhow::bail;
use hearth_client::{CallError, Chain, ClaimGrant, ClaimStatus, Client};
use hearth_harness::blocks::{chain_in, put_all};
use hearth_harness::{POLL_INTERVAL, TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, LayoutId, NodeId, v1};
use hearth_workload::Figure;

use crate::driver::checker::CheckReport;
use crate::driver::cluster::{BLOCK_BYTES, FaultCluster};

/// The layout of the blocks that are put and pinned.
const PINNED_LAYOUT: LayoutId = LayoutId([0xfa; 32]);
/// The layout of the blocks that are claimed and never put.
const CLAIMED_LAYOUT: LayoutId = LayoutId([0xfb; 32]);
/// Number of blocks of each pin.
const PINNED_BLOCKS: usize = 4;
/// Lifetime of the pins. It is longer than a run, because they are never renewed.
const PIN_TTL: Duration = Duration::from_secs(24 * 3_600);
/// Lifetime of the claims: the longest that the cluster allows, so that none expires between two renewals.
const CLAIM_TTL: Duration = Duration::from_secs(600);
/// Maximum number of claims that are held, and so the number of rounds that each must survive.
const HELD_CLAIMS_MAX: usize = 8;
const CLAIMANT: &[u8] = b"failover";
/// Number of times that a call without a known result is repeated.
const RETRIES_MAX: u32 = 20;

/// Granted claims and pins.
#[derive(Debug, Default)]
pub(super) struct ClaimsAndPins {
    claims: VecDeque<GrantedClaim>,
    claims_granted: u64,
    claims_lost: u64,
    /// The cluster's `clock_advance` at the last renewal.
    renewed_at_advance: Duration,
    pins: Vec<GrantedPin>,
}

#[derive(Debug)]
struct GrantedClaim {
    /// A chain of one block that is never put.
    chain: Chain,
    grant: ClaimGrant,
}

#[derive(Debug)]
struct GrantedPin {
    id: [u8; 16],
    expires_at_ms: u64,
    chain: Chain,
    /// The nodes that store the blocks; empty if a fault has destroyed some of them.
    nodes: BTreeSet<NodeId>,
}

impl ClaimsAndPins {
    /// Claims a new block that is never put, and keeps the claim for later renewals. Returns the time from `fault_at` until
    /// the grant, for which claims were unavailable.
    pub(super) async fn claim_block(
        &mut self,
        client: &Client,
        fault_at: Instant,
    ) -> anyhow::Result<Duration> {
        let chain = chain_in(CLAIMED_LAYOUT, self.claims_granted, 1);
        match request_claim(client, &chain, CLAIMANT).await? {
            ClaimStatus::Granted(grant) => self.claims.push_back(GrantedClaim { chain, grant }),
            other => bail!("a claim without competitors was not granted: {other:?}"),
        }
        self.claims_granted += 1;
        Ok(fault_at.elapsed())
    }

    /// Puts a new chain durably and pins it. Remembers the pin and the nodes of its blocks for [`Self::verify`].
    pub(super) async fn put_and_pin(&mut self, client: &Client) -> anyhow::Result<()> {
        let number = self.pins.len() as u64;
        let chain = chain_in(PINNED_LAYOUT, number, PINNED_BLOCKS);
        let nodes = put_all(client, &chain, BLOCK_BYTES, AckLevel::Durable).await?;

        let mut id = [0xfa; 16];
        id[..8].copy_from_slice(&number.to_le_bytes());
        let pinned =
            retry_until_answered(async || client.pin(id, &chain, PIN_TTL, Some(TIMEOUT)).await).await?;
        self.pins.push(GrantedPin { id, expires_at_ms: pinned.expires_at_ms, chain, nodes });
        Ok(())
    }

    /// Checks that each claim is still held and renews it, and counts the claims that were lost. Then releases the oldest
    /// claim if more than [`HELD_CLAIMS_MAX`] are held. `clock_advance` is the sum of all forward jumps of the cluster's
    /// clocks.
    pub(super) async fn renew_claims(
        &mut self,
        client: &Client,
        clock_advance: Duration,
    ) -> anyhow::Result<()> {
        // Forward jumps of clocks shorten the life of a claim, so its end is no violation after large ones.
        let may_have_expired = clock_advance - self.renewed_at_advance > CLAIM_TTL / 2;
        self.renewed_at_advance = clock_advance;

        for claim in std::mem::take(&mut self.claims) {
            if let Some(renewed) = claim.renew(client).await? {
                self.claims.push_back(renewed);
            } else if !may_have_expired {
                self.claims_lost += 1;
            }
        }

        if self.claims.len() > HELD_CLAIMS_MAX
            && let Some(oldest) = self.claims.pop_front()
        {
            retry_until_answered(async || client.claims().release(&oldest.grant, Some(TIMEOUT)).await)
                .await?;
        }
        Ok(())
    }

    /// Stops requiring the blocks of every pin that has a block on `node`, because a fault has destroyed that node's
    /// blocks. The pins themselves must still survive.
    pub(super) fn forget_blocks_of(&mut self, node: NodeId) {
        for pin in &mut self.pins {
            if pin.nodes.contains(&node) {
                pin.nodes.clear();
            }
        }
    }

    /// Returns the number of pinned blocks that must still exist.
    pub(super) fn kept_block_count(&self) -> u64 {
        let kept_pins = self.pins.iter().filter(|pin| !pin.nodes.is_empty()).count();
        (kept_pins * PINNED_BLOCKS) as u64
    }

    /// Verifies that no claim was lost, and that every node has all pins as they were granted and finds their blocks.
    pub(super) async fn verify(&self, cluster: &FaultCluster) -> anyhow::Result<CheckReport> {
        let mut report = CheckReport::default();
        if self.claims_lost > 0 {
            report.violations.push(format!("INV-ACK: {} claims were lost", self.claims_lost));
        }

        for node in 0..cluster.node_count() {
            let client = cluster.processes.client(node).await?;
            let listed_pins = client.admin().pins(Some(TIMEOUT)).await?.pins;
            for pin in &self.pins {
                if !listed_pins.iter().any(|listed| pin.is_listed_as(listed)) {
                    report.violations.push(format!("INV-PIN: node {node} lacks the pin {:?}", pin.id));
                }
                if pin.nodes.is_empty() {
                    continue;
                }
                let finds_all =
                    async || client.locate(&pin.chain, Some(TIMEOUT)).await.held_prefix() == PINNED_BLOCKS;
                let what = format!("INV-ACK: node {node} finds the blocks of the pin {:?}", pin.id);
                TestCluster::wait_until(&what, TIMEOUT, finds_all).await?;
            }
        }

        report.figures.push(Figure::new("claims granted", "claims", self.claims_granted as f64));
        report.figures.push(Figure::new("pins granted", "pins", self.pins.len() as f64));
        Ok(report)
    }
}

impl GrantedClaim {
    /// Checks that the claim is still held, and renews it. Returns `None` if the claim is lost: a rival's request does not
    /// find it held by this claimant, or the renewal does not return the same token.
    async fn renew(self, client: &Client) -> anyhow::Result<Option<Self>> {
        let rival_status = request_claim(client, &self.chain, b"rival").await?;
        let is_held = matches!(rival_status, ClaimStatus::Held { claimant, .. } if claimant == CLAIMANT);
        let renewed =
            retry_until_answered(async || client.claims().renew(&self.grant, CLAIM_TTL, Some(TIMEOUT)).await)
                .await?;

        match renewed {
            Some(grant) if is_held && grant.token == self.grant.token => {
                Ok(Some(Self { chain: self.chain, grant }))
            }
            _ => Ok(None),
        }
    }
}

impl GrantedPin {
    /// Whether an entry in a node's list of pins is this pin, as it was granted.
    fn is_listed_as(&self, listed: &v1::Pin) -> bool {
        listed.pin_id == self.id.as_slice()
            && listed.expires_at_ms == self.expires_at_ms
            && listed.blocks == PINNED_BLOCKS as u32
    }
}

/// Requests the claim of a chain for `claimant`, and returns the cluster's decision.
async fn request_claim(client: &Client, chain: &Chain, claimant: &[u8]) -> anyhow::Result<ClaimStatus> {
    let claim =
        retry_until_answered(async || client.claims().claim(chain, claimant, CLAIM_TTL, Some(TIMEOUT)).await)
            .await?;
    Ok(claim.status)
}

/// Repeats a call up to [`RETRIES_MAX`] times while its outcome is unknown or the cluster is unavailable, and returns its
/// last result. The call must be idempotent.
async fn retry_until_answered<T>(call: impl AsyncFn() -> Result<T, CallError>) -> anyhow::Result<T> {
    let mut retries = 0;
    loop {
        match call().await {
            Err(CallError::Unknown { .. } | CallError::Unavailable { .. }) if retries < RETRIES_MAX => {
                retries += 1;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            answer => return Ok(answer?),
        }
    }
}
