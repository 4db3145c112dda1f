//! Per-namespace Raft log budgets for client commands (INV-TENANT). Pure.
//!
//! Each group leader keeps the budgets, so they do not grow with the number of nodes that a client calls. They are not
//! replicated: a new leader starts with full budgets.
//!
//! *Source*: the generic cell rate algorithm, a token bucket that stores only the time at which it is full again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, NamespaceId, v1};
use prost::Message;

use crate::state::layout_bytes_max;

/// A smaller command counts as this size, because its commit still costs a write and a message to each replica.
const COMMAND_BYTES_MIN: usize = 4 << 10;
/// Rate of layouts. An engine renews its layout every five minutes, so this is enough for 2,400 layouts in use.
const LAYOUT_BYTES_PER_SECOND: usize = 32 << 10;
/// Pin rate per second: 256 short pins, or 8 pins with the longest chain. The rate is low, because every node receives each
/// pin.
const PIN_BYTES_PER_SECOND: usize = 1 << 20;
/// Claim rate per directory group: 4,096 per second. Engines claim once for each long prompt and each step of its prefill.
const CLAIM_BYTES_PER_SECOND: usize = 16 << 20;
/// A full pin or claim budget holds this many seconds' worth of bytes.
const BURST_SECONDS: usize = 16;
/// Maximum time that a command waits for its budget. A client that sends normal-sized commands one at a time is therefore
/// slowed down. Only a client with many concurrent commands, or with very large ones, is refused.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The budgets in all groups that this node leads.
#[derive(Debug, Default)]
pub(super) struct CommitBudgets {
    /// The time at which each budget is full again. A budget without an entry is full.
    full_at: BTreeMap<(GroupId, NamespaceId, BudgetKind), Instant>,
}

/// The refusal of a command whose namespace has used up its budget. The caller retries later.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("this namespace changes its {what} faster than the cluster allows; retry later")]
pub(super) struct BudgetExceeded {
    what: &'static str,
}

/// Each kind of command has its own budget, so that a flood of pins does not keep an engine from registering.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BudgetKind {
    Layouts,
    Pins,
    Claims,
}

impl CommitBudgets {
    /// Charges a command to its namespace, and returns how long the command has to wait before it is proposed. Commands of
    /// nodes and operators are free.
    ///
    /// # Errors
    /// [`BudgetExceeded`] if the wait would exceed [`WAIT_MAX`]. The command is then not charged.
    pub(super) fn charge(
        &mut self,
        group: GroupId,
        command: &v1::Command,
        now: Instant,
    ) -> Result<Duration, BudgetExceeded> {
        let Some((namespace, kind)) = budget_of(command) else { return Ok(Duration::ZERO) };
        let key = (group, namespace, kind);
        if !self.full_at.contains_key(&key) {
            // The table only grows here, so this bounds it by the number of budgets in use.
            self.full_at.retain(|_, full_at| *full_at > now);
        }

        let full_at = self.full_at.get(&key).map_or(now, |full_at| now.max(*full_at));
        let wait = (full_at - now).saturating_sub(kind.refill_time(kind.burst_bytes(namespace)));
        if wait > WAIT_MAX {
            return Err(BudgetExceeded { what: kind.name() });
        }
        let bytes = command.encoded_len().max(COMMAND_BYTES_MIN);
        self.full_at.insert(key, full_at + kind.refill_time(bytes));
        Ok(wait)
    }
}

impl BudgetKind {
    fn name(self) -> &'static str {
        match self {
            Self::Layouts => "layouts",
            Self::Pins => "pins",
            Self::Claims => "claims",
        }
    }

    fn bytes_per_second(self) -> usize {
        match self {
            Self::Layouts => LAYOUT_BYTES_PER_SECOND,
            Self::Pins => PIN_BYTES_PER_SECOND,
            Self::Claims => CLAIM_BYTES_PER_SECOND,
        }
    }

    /// Returns the size of a full budget.
    fn burst_bytes(self, namespace: NamespaceId) -> usize {
        match self {
            // Engines that start together can register all layouts that the cluster keeps for their namespace.
            Self::Layouts => layout_bytes_max(namespace),
            Self::Pins | Self::Claims => BURST_SECONDS * self.bytes_per_second(),
        }
    }

    /// Returns the time in which a budget grows by `bytes`.
    fn refill_time(self, bytes: usize) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_second() as f64)
    }
}

/// Returns the budget that pays for a command; `None` if no client of a namespace can cause the command.
fn budget_of(command: &v1::Command) -> Option<(NamespaceId, BudgetKind)> {
    let (namespace_id, kind) = match command.body.as_ref()? {
        Body::PutLayout(layout) => (layout.namespace_id, BudgetKind::Layouts),
        Body::PinBlocks(pin) => (pin.namespace_id, BudgetKind::Pins),
        Body::UnpinBlocks(unpin) => (unpin.namespace_id, BudgetKind::Pins),
        Body::ClaimPrefill(claim) => (claim.namespace_id, BudgetKind::Claims),
        Body::RenewClaim(renew) => (renew.namespace_id, BudgetKind::Claims),
        Body::ReleaseClaim(release) => (release.namespace_id, BudgetKind::Claims),
        _ => return None,
    };
    Some((NamespaceId(namespace_id), kind))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command;

    fn layout(namespace_id: u32, traits_bytes: usize) -> v1::Command {
        let record =
            v1::LayoutRecord { namespace_id, traits: "x".repeat(traits_bytes), ..Default::default() };
        command::new(Body::PutLayout(record))
    }

    /// Sends a command every millisecond for ten seconds, and returns how many were accepted.
    fn flood(budgets: &mut CommitBudgets, command: &v1::Command, start: Instant) -> usize {
        let mut accepted = 0;
        for elapsed_ms in 0..10_000 {
            if budgets.charge(GroupId::CONTROL, command, start + Duration::from_millis(elapsed_ms)).is_ok() {
                accepted += 1;
            }
        }
        accepted
    }

    #[test]
    fn flood_of_layouts_is_limited_in_bytes() {
        // The burst of 256 KiB, and 32 KiB for each second of the flood and of the wait.
        for (traits_bytes, expected) in [(0, 148), (64 << 10, 10)] {
            let accepted = flood(&mut CommitBudgets::default(), &layout(1, traits_bytes), Instant::now());
            assert_eq!(accepted, expected);
        }
    }

    #[test]
    fn flood_delays_no_other_namespace_and_no_other_kind_of_command() {
        let mut budgets = CommitBudgets::default();
        let start = Instant::now();
        flood(&mut budgets, &layout(1, 0), start);

        let now = start + Duration::from_secs(10);
        let unpin =
            command::new(Body::UnpinBlocks(v1::UnpinBlocks { namespace_id: 1, ..Default::default() }));
        assert_eq!(budgets.charge(GroupId::CONTROL, &layout(2, 0), now), Ok(Duration::ZERO));
        assert_eq!(budgets.charge(GroupId::CONTROL, &unpin, now), Ok(Duration::ZERO));
        assert_ne!(budgets.charge(GroupId::CONTROL, &layout(1, 0), now), Ok(Duration::ZERO));
    }

    #[test]
    fn hundreds_of_models_register_at_once_without_a_wait() {
        let mut budgets = CommitBudgets::default();
        let now = Instant::now();
        for _ in 0..250 {
            assert_eq!(budgets.charge(GroupId::CONTROL, &layout(0, 15 << 10), now), Ok(Duration::ZERO));
        }
    }

    #[test]
    fn client_that_waits_for_each_answer_is_never_refused() {
        let mut budgets = CommitBudgets::default();
        let mut now = Instant::now();
        for _ in 0..1_000 {
            now += budgets.charge(GroupId::CONTROL, &layout(1, 15 << 10), now).expect("the command waits");
        }
    }
}
