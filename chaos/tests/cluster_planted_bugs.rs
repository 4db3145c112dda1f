//! Proof that the cluster simulation finds bugs: it must find the planted ones.

use std::fmt::Debug;
use std::path::Path;

use hearth_chaos::simulation_runner::run_seed;
use hearth_cluster::planted_bugs::PlantedBug;
use hearth_seeds::assert_all_found;

/// Number of seeds within which each bug must be found.
const SEEDS: u64 = 60;
/// Seeds that have found a bug before, tried first. A change of the cluster or the simulation can invalidate them.
const KNOWN_SEEDS: &[(&str, u64)] = &[
    ("OldFolderAccepted", 23),
    ("RestartedNodeReady", 19),
    ("LeaseReadAfterPause", 21),
    ("NonSeedForms", 38),
    ("CallingMembersIgnored", 62),
    ("OlderClusterIgnored", 6),
    ("NamesakeRemoved", 18),
    ("StrangerTakesPrecedence", 2),
    ("StrangerJoined", 2),
    ("StrangerFollowed", 26),
    ("CallNotMarked", 26),
    ("CausesDropped", 2),
];
/// The bugs that only a special history shows, each with the flag of that history and a seed.
const SPECIAL_HISTORIES: &[(&str, &str, u64)] = &[
    ("AbsentVoterKept", "--autoscaler", 0),
    ("SpareLearnerMissing", "--autoscaler", 0),
    ("StopNotAnnounced", "--autoscaler", 0),
    ("ExpiredHostRefused", "--autoscaler", 0),
    ("NewLearnerNotAwaited", "--mass-stop", 0),
    ("SilenceTrusted", "--gray", 0),
    ("UnusableLeaderKept", "--gray", 0),
    ("OldConnectionTrusted", "--gray", 2),
    ("ProbesAreSmall", "--gray", 3),
    ("UnusableNodeFollowed", "--gray", 14),
];

fn find_violation(bug: impl Debug) -> Option<String> {
    let program = Path::new(env!("CARGO_BIN_EXE_hearth-chaos-cluster"));
    let name = format!("{bug:?}");
    if let Some((_, flag, seed)) = SPECIAL_HISTORIES.iter().find(|(of, ..)| *of == name) {
        let history = run_seed(program, *seed, &[flag, "--planted-bug", &name]).expect("the simulation runs");
        return history.violation;
    }
    let known = KNOWN_SEEDS.iter().filter(|(of, _)| *of == name).map(|(_, seed)| *seed);
    known.chain(0..SEEDS).find_map(|seed| {
        let history = run_seed(program, seed, &["--planted-bug", &name]).expect("the simulation runs");
        Some(format!("seed {seed}, {}", history.violation?))
    })
}

// Two tests, so that two bugs are simulated in parallel.

#[test]
fn the_simulation_finds_the_first_half_of_the_planted_bugs() {
    assert_all_found(&PlantedBug::ALL[..PlantedBug::ALL.len() / 2], find_violation);
}

#[test]
fn the_simulation_finds_the_second_half_of_the_planted_bugs() {
    assert_all_found(&PlantedBug::ALL[PlantedBug::ALL.len() / 2..], find_violation);
}

#[test]
fn the_simulation_finds_the_planted_bugs_of_the_client() {
    assert_all_found(hearth_client::planted_bugs::PlantedBug::ALL, find_violation);
}
