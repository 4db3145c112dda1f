//! Properties of the choice of a worker.

use hearth_proto::{Classified, ErrorKind, Urgency};
use proptest::prelude::*;

use super::super::*;
use super::load_plan::{curve, prefix, prompt};

fn queue() -> impl Strategy<Value = PrefillQueue> {
    let work = || (1..20_000_u32, 0..20_000_u32, 0..4_usize);
    prop::array::uniform3(work()).prop_map(|works| {
        let mut queue = PrefillQueue::default();
        for (urgency, (new, cached, times)) in Urgency::ALL.into_iter().zip(works) {
            for _ in 0..times {
                queue.add(urgency, PrefillWork::new(new, cached).unwrap());
            }
        }
        queue
    })
}

fn worker() -> impl Strategy<Value = Worker> {
    let decode = (0.0..0.1_f64, 0.0..1e-3_f64, 0.0..1e-5_f64)
        .prop_map(|(fixed, sequence, block)| DecodeSpeed::new(fixed, sequence, block).unwrap());
    let load = (queue(), 0..200_u64, 0..8_000_u64).prop_map(|(queue, sequences, blocks)| WorkerUtilization {
        queue,
        sequences,
        blocks,
    });
    let is_offline = prop::bool::weighted(0.2);
    (curve(), decode, load, 0..2_000_000_u64, 1_000..60_000_u64, is_offline).prop_map(
        |(prefill, decode, load, working_set_tokens, blocks_max, is_offline)| Worker {
            id: WorkerId(0),
            prefill,
            decode,
            load,
            working_set_tokens,
            blocks_max,
            is_offline,
        },
    )
}

/// Some workers are equal except for their ids.
fn workers() -> impl Strategy<Value = Vec<(Worker, WorkerPrefix)>> {
    prop::collection::vec((worker(), prefix(), 1..4_usize), 1..12).prop_map(|kinds| {
        let all = kinds.into_iter().flat_map(|(worker, prefix, times)| vec![(worker, prefix); times]);
        let numbered = all
            .enumerate()
            .map(|(at, (worker, prefix))| (Worker { id: WorkerId(at as u64 * 7 + 1), ..worker }, prefix));
        numbered.collect()
    })
}

fn request() -> impl Strategy<Value = PlacementRequest> {
    let urgency = prop::sample::select(Urgency::ALL.to_vec());
    let rest = (prop::option::of(0..50_000_u32), prop::option::of(0..80_u64), any::<u64>());
    (prompt(), urgency, rest).prop_map(|(prompt, urgency, (output_tokens, preferred, tie_break))| {
        PlacementRequest {
            prompt,
            urgency,
            output_tokens,
            preferred: preferred.map(WorkerId),
            assumed_tokens: 0,
            tie_break,
        }
    })
}

fn settings() -> impl Strategy<Value = PlacementSettings> {
    let percents = prop_oneof![Just(100), 0..300_u32];
    let when_full = prop::sample::select(vec![WhenFull::TakeBest, WhenFull::Refuse]);
    (0.0..10.0_f64, 0.0..100.0_f64, percents, when_full).prop_map(
        |(affinity_s, queue_max_s, memory_percent, when_full)| PlacementSettings {
            affinity_s,
            queue_max_s,
            memory_percent,
            when_full,
            ..PlacementSettings::default()
        },
    )
}

/// A small bonus, no cost of eviction, no overcommitment of memory, and full workers are never chosen.
fn strict() -> PlacementSettings {
    PlacementSettings {
        affinity_s: 0.05,
        eviction_percent: 0,
        memory_percent: 100,
        when_full: WhenFull::Refuse,
        ..PlacementSettings::default()
    }
}

fn candidates(workers: &[(Worker, WorkerPrefix)]) -> Vec<Candidate<'_>> {
    workers.iter().map(|(worker, prefix)| Candidate { worker, prefix: prefix.clone() }).collect()
}

proptest! {
    #[test]
    fn the_choice_does_not_depend_on_the_candidate_order(
        request in request(), workers in workers(), settings in settings(), rotate in 0..36_usize,
    ) {
        let mut turned = workers.clone();
        turned.rotate_left(rotate % workers.len());
        turned.reverse();
        let one = place(&request, &candidates(&workers), &settings);
        let other = place(&request, &candidates(&turned), &settings);
        prop_assert_eq!(one.clone().map(|one| (one.worker, one.terms)), other.map(|one| (one.worker, one.terms)));
        prop_assert_eq!(one, place(&request, &candidates(&workers), &settings));
    }

    #[test]
    fn an_explanation_is_complete_and_agrees_with_the_choice(
        request in request(), workers in workers(), settings in settings(),
    ) {
        let candidates = candidates(&workers);
        let explained = explain(&request, &candidates, &settings);
        prop_assert_eq!(&explained.placement, &place(&request, &candidates, &settings));
        let mut named: Vec<usize> = explained.candidates.iter().map(|one| one.candidate_index).collect();
        named.sort_unstable();
        prop_assert!(named.into_iter().eq(0..workers.len()));
        let mut best = f64::NEG_INFINITY;
        for one in &explained.candidates {
            prop_assert_eq!(one.worker, workers[one.candidate_index].0.id);
            let Ok(considered) = &one.outcome else { continue };
            prop_assert!(considered.terms.total_s >= best);
            best = considered.terms.total_s;
            let CostTerms { load_s, compute_s, queue_s, decode_s, eviction_s, affinity_s, total_s } = considered.terms;
            for term in [load_s, compute_s, queue_s, decode_s, eviction_s, affinity_s] {
                prop_assert!(term.is_finite() && term >= 0.0);
            }
            let sum = load_s + compute_s + queue_s + decode_s + eviction_s - affinity_s;
            prop_assert!((total_s - sum).abs() <= 1e-9 * (1.0 + sum.abs()));
            prop_assert!(affinity_s == 0.0 || request.preferred == Some(one.worker));
            prop_assert!(affinity_s <= settings.affinity_s);
            prop_assert_eq!((considered.plan.load_s, considered.plan.compute_s), (load_s, compute_s));
        }
        match (&explained.placement, &explained.candidates[0].outcome) {
            (Ok(placement), Ok(first)) => {
                prop_assert!(!placement.is_overloaded || settings.when_full == WhenFull::TakeBest);
                prop_assert_eq!(placement.worker, explained.candidates[0].worker);
                prop_assert_eq!((&placement.terms, &placement.plan), (&first.terms, &first.plan));
            }
            (Err(PlaceError::AllExcluded { offline, too_large, memory, queue }), Err(_)) => {
                prop_assert_eq!(offline + too_large + memory + queue, workers.len());
            }
            other => prop_assert!(false, "{:?}", other),
        }
    }

    #[test]
    fn background_work_only_breaks_ties(
        request in request(), workers in workers(), settings in settings(), new in 1..2_000_000_u32,
    ) {
        let terms = |workers: &[(Worker, WorkerPrefix)]| {
            let mut all = explain(&request, &candidates(workers), &settings).candidates;
            all.sort_by_key(|one| one.candidate_index);
            all.into_iter().map(|one| one.outcome.map(|one| one.terms)).collect::<Vec<_>>()
        };
        let mut busier = workers.clone();
        if request.urgency > Urgency::Background {
            busier[0].0.load.queue.add(Urgency::Background, PrefillWork::new(new, 0).unwrap());
        }
        prop_assert_eq!(terms(&workers), terms(&busier));
    }
}

fn idle(id: u64) -> Worker {
    Worker {
        id: WorkerId(id),
        prefill: PrefillCurve::PRIOR,
        decode: DecodeSpeed::new(0.01, 1e-4, 1e-7 / 16.0).unwrap(),
        load: WorkerUtilization::default(),
        working_set_tokens: 0,
        blocks_max: 10_000,
        is_offline: false,
    }
}

fn with_queue(id: u64, urgency: Urgency, new_tokens: u32) -> Worker {
    let mut worker = idle(id);
    worker.load.queue.add(urgency, PrefillWork::new(new_tokens, 0).unwrap());
    worker
}

fn simple() -> PlacementRequest {
    PlacementRequest::new(Prompt::new(8_000, 16, 2 << 20).unwrap())
}

fn chosen(
    request: &PlacementRequest,
    workers: &[(Worker, WorkerPrefix)],
    settings: &PlacementSettings,
) -> WorkerId {
    place(request, &candidates(workers), settings).unwrap().worker
}

#[test]
fn a_cached_prefix_is_preferred_until_the_queue_costs_more() {
    let workers = |new_tokens| {
        [
            (with_queue(1, Urgency::Normal, new_tokens), WorkerPrefix::resident(400)),
            (idle(2), WorkerPrefix::resident(0)),
        ]
    };
    assert_eq!(chosen(&simple(), &workers(1_000), &strict()), WorkerId(1));
    assert_eq!(chosen(&simple(), &workers(10_000), &strict()), WorkerId(2));
    // An engine does not interrupt that prefill for an urgent request.
    let urgent = PlacementRequest { urgency: Urgency::Urgent, ..simple() };
    assert_eq!(chosen(&urgent, &workers(10_000), &strict()), WorkerId(2));
}

#[test]
fn decode_load_is_weighted_by_the_output_length() {
    let mut busy = idle(1);
    busy.load = WorkerUtilization { sequences: 64, blocks: 5_000, ..WorkerUtilization::default() };
    let workers = [(busy, WorkerPrefix::resident(400)), (idle(2), WorkerPrefix::resident(0))];
    let short = PlacementRequest { output_tokens: Some(4), ..simple() };
    let long = PlacementRequest { output_tokens: Some(2_000), ..simple() };
    assert_eq!(chosen(&short, &workers, &strict()), WorkerId(1));
    assert_eq!(chosen(&long, &workers, &strict()), WorkerId(2));
    let terms = place(&long, &candidates(&workers[..1]), &strict()).unwrap().terms;
    // 65 sequences, and 5,000 blocks of 16 tokens beside its own 625.
    assert!((terms.decode_s - 2_000.0 * (0.01 + 65.0 * 1e-4 + 5_625.0 * 1e-7)).abs() < 1e-9);
}

#[test]
fn a_session_stays_within_its_affinity() {
    let stay = PlacementRequest { preferred: Some(WorkerId(1)), ..simple() };
    // A queue of a thousand tokens takes a little over 45 ms.
    let workers = [
        (with_queue(1, Urgency::Normal, 1_000), WorkerPrefix::resident(0)),
        (idle(2), WorkerPrefix::resident(0)),
    ];
    assert_eq!(chosen(&stay, &workers, &strict()), WorkerId(1));
    assert_eq!(chosen(&simple(), &workers, &strict()), WorkerId(2));
    let little = PlacementSettings { affinity_s: 0.04, ..strict() };
    assert_eq!(chosen(&stay, &workers, &little), WorkerId(2));
    // Computing a short prompt again takes less time than that queue.
    let short = PlacementRequest { prompt: Prompt::new(100, 16, 2 << 20).unwrap(), ..stay };
    assert_eq!(chosen(&short, &workers, &strict()), WorkerId(2));
}

#[test]
fn equal_workers_share_requests_and_keep_their_sessions() {
    let workers: Vec<_> = (0..8).map(|id| (idle(id), WorkerPrefix::resident(0))).collect();
    let mut counts = [0_u32; 8];
    for tie_break in 0..4_000 {
        let request = PlacementRequest { tie_break, ..simple() };
        let worker = chosen(&request, &workers, &strict());
        counts[worker.0 as usize] += 1;
        // Removing another worker does not change the choice.
        let others: Vec<_> =
            workers.iter().filter(|(other, _)| other.id.0 != (worker.0 + 1) % 8).cloned().collect();
        assert_eq!(chosen(&request, &others, &strict()), worker);
    }
    assert!(counts.iter().all(|count| (400..600).contains(count)), "{counts:?}");
}

#[test]
fn the_least_loaded_of_equal_workers_is_chosen() {
    // Background prefills delay no request, but count as load.
    for tie_break in 0..64 {
        let workers = [
            (with_queue(1, Urgency::Background, 50_000), WorkerPrefix::resident(0)),
            (with_queue(2, Urgency::Background, 10), WorkerPrefix::resident(0)),
        ];
        assert_eq!(chosen(&PlacementRequest { tie_break, ..simple() }, &workers, &strict()), WorkerId(2));
    }
}

#[test]
fn excluded_workers_have_a_reason() {
    let mut small = idle(2);
    let mut full = idle(3);
    let mut offline = idle(5);
    offline.is_offline = true;
    small.blocks_max = 100;
    full.load.blocks = 9_900;
    let behind = with_queue(4, Urgency::Urgent, 2_000_000);
    let workers: Vec<_> = [offline, small, full, behind]
        .into_iter()
        .map(|worker| (worker, WorkerPrefix::resident(0)))
        .collect();
    let explained = explain(&simple(), &candidates(&workers), &strict());
    let error = explained.placement.unwrap_err();
    assert_eq!(error, PlaceError::AllExcluded { offline: 1, too_large: 1, memory: 1, queue: 1 });
    assert_eq!(error.kind(), ErrorKind::Retry);
    let reasons: Vec<_> = explained.candidates.into_iter().map(|one| one.outcome.unwrap_err()).collect();
    // 8,000 tokens and 256 expected output tokens are 516 blocks.
    assert_eq!(reasons[0], ExclusionReason::Offline);
    assert_eq!(reasons[1], ExclusionReason::TooLarge { blocks: 500, blocks_max: 100 });
    assert_eq!(reasons[2], ExclusionReason::Memory { blocks: 516, blocks_free: 100 });
    assert!(matches!(reasons[3], ExclusionReason::Queue { queue_s, queue_max_s: 60.0 } if queue_s > 60.0));

    let never = place(&simple(), &candidates(&workers[1..2]), &strict()).unwrap_err();
    assert_eq!(never.kind(), ErrorKind::FixRequest);
    assert_eq!(place(&simple(), &[], &strict()), Err(PlaceError::NoCandidates));
}

#[test]
fn an_expected_output_beyond_the_memory_excludes_no_worker() {
    let workers = [(Worker { blocks_max: 600, ..idle(1) }, WorkerPrefix::resident(0))];
    let endless = PlacementRequest { output_tokens: Some(1_000_000), ..simple() };
    assert_eq!(place(&endless, &candidates(&workers), &strict()).unwrap().blocks, 600);
}

#[test]
fn the_best_of_full_workers_is_chosen_unless_refused() {
    let mut offline = idle(1);
    let mut full = idle(2);
    let mut small = idle(3);
    offline.is_offline = true;
    full.load.blocks = 9_900;
    small.blocks_max = 100;
    let behind = with_queue(4, Urgency::Urgent, 2_000_000);
    let workers: Vec<_> = [offline, full, small, behind]
        .into_iter()
        .map(|worker| (worker, WorkerPrefix::resident(0)))
        .collect();
    let lenient = PlacementSettings { when_full: WhenFull::TakeBest, ..strict() };
    let taken = place(&simple(), &candidates(&workers), &lenient).unwrap();
    assert_eq!((taken.worker, taken.is_overloaded), (WorkerId(2), true));
    assert!(place(&simple(), &candidates(&workers), &strict()).is_err());
    // Offline and too small workers are never chosen.
    assert!(place(&simple(), &candidates(&[workers[0].clone(), workers[2].clone()]), &lenient).is_err());
    // A free worker with a higher cost is chosen only if full ones are excluded.
    let free =
        [&workers[..], &[(with_queue(5, Urgency::Normal, 100_000), WorkerPrefix::resident(0))]].concat();
    assert_eq!(chosen(&simple(), &free, &lenient), WorkerId(2));
    let taken = place(&simple(), &candidates(&free), &strict()).unwrap();
    assert_eq!((taken.worker, taken.is_overloaded), (WorkerId(5), false));
    // A higher limit for the expected memory use.
    let roomy = PlacementSettings { memory_percent: 105, ..strict() };
    assert_eq!(place(&simple(), &candidates(&workers), &roomy).unwrap().worker, WorkerId(2));
}

#[test]
fn new_blocks_avoid_a_full_memory_but_cached_ones_stay() {
    let settings = PlacementSettings::default();
    let workers = |working_set_tokens, blocks_max, resident| {
        [
            (Worker { working_set_tokens, blocks_max, ..idle(1) }, WorkerPrefix::resident(resident)),
            (
                Worker { working_set_tokens: 32_000, ..with_queue(2, Urgency::Normal, 2_000) },
                WorkerPrefix::resident(0),
            ),
        ]
    };
    assert_eq!(chosen(&simple(), &workers(32_000, 10_000, 0), &settings), WorkerId(1));
    assert_eq!(chosen(&simple(), &workers(158_000, 10_000, 0), &settings), WorkerId(2));
    assert_eq!(chosen(&simple(), &workers(158_000, 50_000, 0), &settings), WorkerId(1), "a larger memory");
    assert_eq!(chosen(&simple(), &workers(u64::MAX, 10_000, 480), &settings), WorkerId(1));
}
