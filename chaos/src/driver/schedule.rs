//! A run's fault schedule: the faults' order, nodes and times. It is a pure function of the seed.

use std::ops::Range;
use std::time::Duration;

use hearth_proto::limits::NODE_DOWN_AFTER_MS;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::cluster::NODES_MAX;
use super::fault::Fault;

/// Duration of a kill or a pause of one node.
const ONE_NODE_HALTED_MS: Range<u64> = 200..4_500;
const _: () = assert!(
    ONE_NODE_HALTED_MS.start < NODE_DOWN_AFTER_MS && NODE_DOWN_AFTER_MS < ONE_NODE_HALTED_MS.end,
    "these faults end before or after the cluster declares the node down"
);
/// Duration of a lost majority, a termination or a partition.
const MEDIUM_FAULT_MS: Range<u64> = 200..2_500;
/// Duration of all faults without a constant of their own.
const SHORT_FAULT_MS: Range<u64> = 200..1_000;
/// Duration of [`Fault::LongPause`], in which the cluster has to declare the node down.
const LONG_PAUSE: Duration = Duration::from_millis(2 * NODE_DOWN_AFTER_MS);
/// Time for which a node has no file descriptors, or cannot write to its files.
const EXHAUSTION_DURATION: Duration = Duration::from_secs(3);
/// Time in which only the workloads run, before each fault.
const PAUSE_BEFORE_FAULT_MS: Range<u64> = 100..1_500;
/// Time between the starts of two nodes that restart one after the other.
const RESTART_INTERVAL_MS: Range<u64> = 100..1_000;

/// One fault of the schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FaultStep {
    pub(super) fault: Fault,
    /// All possible positions of nodes. The fault hits the first ones that exist.
    pub(super) node_order: Vec<usize>,
    /// The Raft group whose leader is hit first, whatever its place in `node_order`.
    pub(super) leader_group: Option<u32>,
    pub(super) pause_before: Duration,
    /// Shortest duration of the fault. It lasts longer if a check needs more time to observe it.
    pub(super) duration: Duration,
    /// Time between the restarts of two nodes.
    pub(super) restart_interval: Duration,
    /// Whether a clock jumps right before the fault.
    pub(super) has_jump_before: bool,
    /// Whether a clock jumps while the fault lasts.
    pub(super) has_jump_during: bool,
    /// False if the next fault starts while the nodes still recover from this one.
    pub(super) awaits_recovery: bool,
    /// Seed of the details, such as the kind of a partition.
    pub(super) seed: u64,
}

impl FaultStep {
    /// Draws the nodes and the times of a fault. Changing the order of the draws would change the schedule of every seed.
    fn draw(rng: &mut ChaCha8Rng, fault: Fault, do_clocks_jump: bool) -> Self {
        let mut node_order: Vec<usize> = (0..NODES_MAX).collect();
        node_order.shuffle(rng);
        // Leaders are more likely than other nodes, because their faults affect all clients.
        let hits_leader = fault.targets_leader() || rng.random_bool(0.7);
        // The control group, or the first directory group.
        let leader_group = if hits_leader { Some(rng.random_range(0..2)) } else { None };

        let duration = draw_duration(rng, fault);
        let restarts_in_turn = fault == Fault::KillAll && rng.random_bool(0.7);
        let pause_before = draw_ms(rng, PAUSE_BEFORE_FAULT_MS);
        let restart_interval =
            if restarts_in_turn { draw_ms(rng, RESTART_INTERVAL_MS) } else { Duration::ZERO };

        let has_jump_before = do_clocks_jump && rng.random_bool(0.7);
        let has_jump_during = do_clocks_jump && rng.random_bool(0.3);
        Self {
            fault,
            node_order,
            leader_group,
            pause_before,
            duration,
            restart_interval,
            has_jump_before,
            has_jump_during,
            awaits_recovery: true,
            seed: rng.random(),
        }
    }

    /// Returns the time of the step without restarts and recovery.
    pub(super) fn planned_duration(&self) -> Duration {
        self.pause_before + self.duration
    }
}

/// Draws a schedule in which each round has every one of `faults`.
pub(super) fn draw_schedule(seed: u64, faults: &[Fault], rounds: usize) -> Vec<FaultStep> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let do_clocks_jump = faults.contains(&Fault::ClockJump);
    let mut schedule: Vec<FaultStep> = Vec::new();
    for _ in 0..rounds {
        let mut round = faults.to_vec();
        round.shuffle(&mut rng);
        for fault in round {
            let mut step = FaultStep::draw(&mut rng, fault, do_clocks_jump);
            // Where both faults allow it, the second one mostly starts while the nodes recover from the first.
            if let Some(previous) = schedule.last_mut()
                && previous.fault.can_overlap_recovery()
                && fault.can_overlap_recovery()
                && rng.random_bool(0.7)
            {
                previous.awaits_recovery = false;
                // A cluster that still recovers may have no leader.
                step.leader_group = None;
            }
            schedule.push(step);
        }
    }
    schedule
}

/// Returns how long `fault` lasts at least: a fixed or a random time, depending on its kind.
fn draw_duration(rng: &mut ChaCha8Rng, fault: Fault) -> Duration {
    match fault {
        Fault::Kill | Fault::Pause => draw_ms(rng, ONE_NODE_HALTED_MS),
        Fault::KillMajority | Fault::PauseMajority | Fault::Terminate | Fault::Partition => {
            draw_ms(rng, MEDIUM_FAULT_MS)
        }
        Fault::LongPause => LONG_PAUSE,
        Fault::DescriptorsExhausted | Fault::FilesNotWritable => EXHAUSTION_DURATION,
        _ => draw_ms(rng, SHORT_FAULT_MS),
    }
}

fn draw_ms(rng: &mut ChaCha8Rng, range: Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range))
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn a_seed_determines_a_schedule_with_every_fault_in_each_round() {
        let faults = Fault::value_variants();
        for seed in 0..50 {
            let schedule = draw_schedule(seed, faults, 2);
            assert_eq!(schedule, draw_schedule(seed, faults, 2), "seed {seed}");
            assert_eq!(schedule.len(), 2 * faults.len(), "seed {seed}");
            for round in schedule.chunks(faults.len()) {
                let mut drawn: Vec<Fault> = round.iter().map(|step| step.fault).collect();
                drawn.sort_unstable();
                assert_eq!(drawn, faults, "seed {seed}");
            }
        }
    }

    #[test]
    fn faults_hit_distinct_nodes_and_steps_are_bounded() {
        for seed in 0..50 {
            for mut step in draw_schedule(seed, Fault::value_variants(), 1) {
                assert!(step.planned_duration() < Duration::from_secs(8), "seed {seed}: {step:?}");
                step.node_order.sort_unstable();
                assert_eq!(step.node_order, Vec::from_iter(0..NODES_MAX), "seed {seed}");
            }
        }
    }

    #[test]
    fn some_faults_begin_during_a_recovery_but_the_last_recovery_is_awaited() {
        let schedule = draw_schedule(1, &[Fault::Kill, Fault::Pause, Fault::KillLeader], 50);
        assert!(schedule.iter().any(|step| !step.awaits_recovery));
        assert!(schedule.last().is_some_and(|step| step.awaits_recovery));
        for pair in schedule.windows(2) {
            assert!(pair[0].awaits_recovery || pair[1].fault != Fault::KillLeader, "{pair:?}");
        }
    }
}
