//! The plan of faults: their kinds, nodes and times. It is a pure function of the seed.

use std::time::Duration;

use rand::Rng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

/// A type of failure that a chaos run can inject into a cluster of real processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// SIGKILL of one node, and a later restart.
    Kill,
    /// SIGSTOP of one node, and a later SIGCONT.
    Pause,
    /// SIGKILL of two nodes at once, a majority of three. Both restart together.
    KillTwo,
    /// SIGKILL of all nodes. They restart one after the other, with pauses.
    KillAll,
}

impl FaultKind {
    /// All kinds, in the order of severity.
    pub const ALL: [Self; 4] = [Self::Kill, Self::Pause, Self::KillTwo, Self::KillAll];
}

/// One fault of the plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The kind of the fault.
    pub kind: FaultKind,
    /// The affected nodes, in the order of their restart.
    pub nodes: Vec<usize>,
    /// Pause before the fault.
    pub pause_before: Duration,
    /// How long the nodes stay stopped or paused.
    pub duration: Duration,
    /// Time between the restarts of two nodes. Zero restarts all at once.
    pub restart_interval: Duration,
}

impl Fault {
    fn draw(rng: &mut ChaCha8Rng, kind: FaultKind, nodes: usize) -> Self {
        let node_count = match kind {
            FaultKind::Kill | FaultKind::Pause => 1,
            FaultKind::KillTwo => 2.min(nodes),
            FaultKind::KillAll => nodes,
        };
        let mut order: Vec<usize> = (0..nodes).collect();
        order.shuffle(rng);
        order.truncate(node_count);
        let mut millis = |range| Duration::from_millis(rng.random_range(range));
        let (pause_before, duration, restart_interval) = match kind {
            FaultKind::Kill | FaultKind::Pause => (millis(300..1_500), millis(200..4_500), Duration::ZERO),
            FaultKind::KillTwo => (millis(300..1_500), millis(200..2_500), Duration::ZERO),
            FaultKind::KillAll => (millis(300..1_500), millis(200..1_000), millis(100..1_000)),
        };
        Self { kind, nodes: order, pause_before, duration, restart_interval }
    }

    /// Returns the duration of the fault including the pause before it.
    fn total_duration(&self) -> Duration {
        let starts = self.nodes.len().saturating_sub(1) as u32;
        self.pause_before + self.duration + self.restart_interval * starts
    }
}

/// Draws faults until their total duration exceeds `faults_duration`. Every kind occurs at least once.
pub(crate) fn draw_plan(rng: &mut ChaCha8Rng, nodes: usize, faults_duration: Duration) -> Vec<Fault> {
    let mut faults: Vec<Fault> = Vec::new();
    let mut used = Duration::ZERO;
    loop {
        let kind = match FaultKind::ALL.get(faults.len()) {
            Some(kind) => *kind,
            None => FaultKind::ALL[rng.random_range(0..FaultKind::ALL.len())],
        };
        let fault = Fault::draw(rng, kind, nodes);
        used += fault.total_duration();
        if used > faults_duration && faults.len() >= FaultKind::ALL.len() {
            return faults;
        }
        faults.push(fault);
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn a_seed_determines_a_plan_with_every_kind_of_fault() {
        for seed in 0..50 {
            let plan_of = || draw_plan(&mut ChaCha8Rng::seed_from_u64(seed), 3, Duration::from_secs(20));
            let faults = plan_of();
            assert_eq!(faults, plan_of(), "seed {seed}");
            for kind in FaultKind::ALL {
                assert!(faults.iter().any(|f| f.kind == kind), "seed {seed}: {faults:?}");
            }
        }
    }

    #[test]
    fn faults_hit_distinct_nodes_and_plans_are_bounded() {
        for seed in 0..50 {
            let faults = draw_plan(&mut ChaCha8Rng::seed_from_u64(seed), 3, Duration::from_secs(20));
            for fault in &faults {
                let mut targets = fault.nodes.clone();
                targets.sort_unstable();
                targets.dedup();
                let wanted = match fault.kind {
                    FaultKind::Kill | FaultKind::Pause => 1,
                    FaultKind::KillTwo => 2,
                    FaultKind::KillAll => 3,
                };
                assert!(targets.len() == wanted && targets.iter().all(|n| *n < 3), "seed {seed}: {fault:?}");
                assert_eq!(fault.nodes.len(), wanted, "seed {seed}: {fault:?}");
            }
            let total: Duration = faults.iter().map(Fault::total_duration).sum();
            assert!(total <= Duration::from_secs(24), "seed {seed}: {total:?}");
        }
    }
}
