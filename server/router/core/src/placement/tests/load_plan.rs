//! Compares the plan for one worker with all possible cuts.

use hearth_proto::Tier;
use proptest::prelude::*;

use super::super::*;

fn source() -> impl Strategy<Value = LoadSource> {
    let speed = (0.0..0.02_f64, 5.0..11.0_f64)
        .prop_map(|(latency_s, log)| LinkSpeed::new(latency_s, 10_f64.powf(log)).unwrap());
    let origin = prop_oneof![Just(Origin::Worker), Just(Origin::LocalNode), Just(Origin::Cluster)];
    (prop_oneof![Just(Tier::Host), Just(Tier::Nvme)], origin, 0..400_u32, speed)
        .prop_map(|(tier, origin, prefix_blocks, speed)| LoadSource { tier, origin, prefix_blocks, speed })
}

pub(super) fn prefix() -> impl Strategy<Value = WorkerPrefix> {
    (0..200_u32, prop::collection::vec(source(), 0..5)).prop_map(|(resident, sources)| {
        let mut prefix = WorkerPrefix::resident(resident);
        for source in sources {
            prefix.add(source).unwrap();
        }
        prefix
    })
}

pub(super) fn prompt() -> impl Strategy<Value = Prompt> {
    (1..6_000_u32, 1..40_u32, 1..2_000_000_u64)
        .prop_map(|(tokens, block_tokens, bytes)| Prompt::new(tokens, block_tokens, bytes).unwrap())
}

pub(super) fn curve() -> impl Strategy<Value = PrefillCurve> {
    (0.0..0.02_f64, -7.0..-3.0_f64, prop_oneof![Just(0.0), 1e-10..1e-6_f64])
        .prop_map(|(base, log, pair)| PrefillCurve::new(base, 10_f64.powf(log), pair).unwrap())
}

/// Returns the duration of the prompt if all blocks from `cut` on are computed. It visits block by block, and loads
/// each from the first source that has it.
fn seconds(prompt: Prompt, prefix: &WorkerPrefix, curve: &PrefillCurve, cut: u32) -> f64 {
    let mut from_each = vec![0_u64; prefix.sources().len()];
    for block in prefix.resident_blocks()..cut {
        let first = prefix.sources().iter().position(|source| source.prefix_blocks > block).unwrap();
        from_each[first] += 1;
    }
    let loads = prefix.sources().iter().zip(from_each).filter(|(_, blocks)| *blocks > 0);
    let load_s: f64 = loads.map(|(source, blocks)| source.speed.seconds(blocks * prompt.block_bytes())).sum();
    let (cached, [base, token, pair]) = (f64::from(cut * prompt.block_tokens()), curve.coefficients());
    let new = f64::from(prompt.tokens()) - cached;
    load_s + base + token * new + pair * new * (cached + new / 2.0)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn the_chosen_cut_is_the_fastest(prompt in prompt(), prefix in prefix(), curve in curve()) {
        let (tokens, block_tokens) = (prompt.tokens(), prompt.block_tokens());
        let useful = (tokens - 1) / block_tokens;
        let stored = prefix.sources().iter().map(|source| source.prefix_blocks).max().unwrap_or(0);
        let (first, last) = (prefix.resident_blocks().min(useful), stored.min(useful));
        let plan = LoadPlan::fastest(prompt, &prefix, &curve);
        let took = plan.load_s + plan.compute_s;
        prop_assert!((took - seconds(prompt, &prefix, &curve, plan.compute_from_block)).abs() < 1e-9 * took);
        for cut in first..=last.max(first) {
            prop_assert!(took <= seconds(prompt, &prefix, &curve, cut) * (1.0 + 1e-9), "{cut} in {plan:?}");
        }
        // The numbers in the plan are consistent.
        prop_assert_eq!(plan.resident_blocks, first);
        prop_assert_eq!(plan.loads.iter().map(|load| load.blocks).sum::<u32>(), plan.loaded_blocks());
        prop_assert!(plan.loads.iter().all(|load| load.blocks > 0));
        prop_assert_eq!(plan.compute_from_block + plan.not_worth_loading_blocks, last.max(first));
        prop_assert_eq!(plan.cached_tokens, plan.compute_from_block * block_tokens);
        prop_assert_eq!(plan.cached_tokens + plan.new_tokens, tokens);
        prop_assert!(plan.new_tokens > 0 && plan.load_s.is_finite() && plan.compute_s.is_finite());
    }
}

const NODE: Origin = Origin::Cluster;

fn at(tier: Tier, origin: Origin, prefix_blocks: u32, bytes_per_second: f64) -> LoadSource {
    LoadSource { tier, origin, prefix_blocks, speed: LinkSpeed::new(1e-4, bytes_per_second).unwrap() }
}

fn all_of(sources: &[LoadSource]) -> WorkerPrefix {
    let mut prefix = WorkerPrefix::resident(10);
    for source in sources {
        prefix.add(*source).unwrap();
    }
    prefix
}

#[test]
fn each_source_loads_the_blocks_after_the_previous_one() {
    let prompt = Prompt::new(16_000, 16, 2 << 20).unwrap();
    let prefix = all_of(&[
        at(Tier::Host, Origin::Worker, 100, 20e9),
        at(Tier::Nvme, Origin::Worker, 90, 6e9),
        at(Tier::Host, NODE, 700, 10e9),
        at(Tier::Nvme, NODE, 800, 5e9),
    ]);
    let plan = LoadPlan::fastest(prompt, &prefix, &PrefillCurve::PRIOR);
    let load = |tier, origin, blocks| LoadStep { tier, origin, blocks };
    let expected =
        [load(Tier::Host, Origin::Worker, 90), load(Tier::Host, NODE, 600), load(Tier::Nvme, NODE, 100)];
    assert_eq!(plan.loads.as_slice(), expected);
    assert_eq!((plan.resident_blocks, plan.compute_from_block, plan.not_worth_loading_blocks), (10, 800, 0));
    assert_eq!((plan.new_tokens, plan.cached_tokens), (3_200, 12_800));
}

#[test]
fn blocks_that_are_faster_to_compute_are_not_loaded() {
    let prompt = Prompt::new(16_000, 16, 2 << 20).unwrap();
    let prefix = all_of(&[at(Tier::Host, Origin::Worker, 100, 20e9), at(Tier::Nvme, NODE, 800, 50e6)]);
    let plan = LoadPlan::fastest(prompt, &prefix, &PrefillCurve::PRIOR);
    assert_eq!(
        (plan.loaded_blocks(), plan.compute_from_block, plan.not_worth_loading_blocks),
        (90, 100, 700)
    );
}

#[test]
fn the_last_token_is_always_computed() {
    for (tokens, useful) in [(1, 0), (16, 0), (17, 1), (32, 1), (33, 2)] {
        let prompt = Prompt::new(tokens, 16, 1).unwrap();
        let plan = LoadPlan::fastest(prompt, &WorkerPrefix::resident(1_000), &PrefillCurve::PRIOR);
        assert_eq!((plan.resident_blocks, plan.new_tokens), (useful, tokens - useful * 16));
    }
}

#[test]
fn a_worker_loads_from_at_most_six_sources() {
    let source = at(Tier::Host, NODE, 5, 1e9);
    let mut prefix = all_of(&[source; 6]);
    assert_eq!(prefix.add(source), Err(TooManySources));
    assert_eq!(prefix.sources().len(), 6);
}
