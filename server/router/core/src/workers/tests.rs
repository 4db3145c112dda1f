//! Tests of a fleet with few workers: what it learns, and which workers it chooses.

use hearth_proto::ErrorKind;

use super::*;
use crate::catalog::{PartitionKey, TierPrefix, WorkerKey};
use crate::placement::{PlaceError, PrefillReport, PrefillWork, TransferReport, WorkerUtilization};
use crate::stored::StoreSources;

const NOW_MS: u64 = 1_700_000_000_000;
const BLOCK_TOKENS: u32 = 64;

fn worker(number: u32) -> WorkerRef {
    let partition = PartitionKey::new("m", "default", None, BLOCK_TOKENS).unwrap();
    FamilyId::of(&partition).worker(&WorkerKey::new("engine", number).unwrap())
}

fn fleet() -> Fleet {
    Fleet::new(PlacementSettings::default())
}

fn candidate(number: u32, gpu: u32, host: u32, disk: u32) -> WorkerCandidate {
    let prefix = TierPrefix { gpu_blocks: gpu, host_blocks: host, disk_blocks: disk };
    WorkerCandidate { worker: worker(number), prefix, stored: StoreSources::default() }
}

fn ask(request: u128) -> RoutingRequest {
    RoutingRequest::new(RequestId(request), 6_400, BLOCK_TOKENS)
}

fn idle(count: u32) -> Vec<WorkerCandidate> {
    (0..count).map(|number| candidate(number, 0, 0, 0)).collect()
}

#[test]
fn placed_requests_count_until_they_are_over() {
    let mut fleet = fleet();
    let mut counts = [0; 4];
    for request in 0..40 {
        let outcome = fleet.place(&ask(request), &idle(4), NOW_MS).unwrap();
        counts[(0..4).position(|number| worker(number).id == outcome.placement.worker).unwrap()] += 1;
        assert!(outcome.reservation.is_some());
    }
    assert_eq!(counts, [10; 4]);
    let busy = fleet.worker(worker(0), NOW_MS).load;
    assert_eq!((busy.sequences, busy.queue.total().requests()), (10, 10));
    for request in 0..40 {
        fleet.prefill_done(RequestId(request), NOW_MS);
    }
    let decoding = fleet.worker(worker(0), NOW_MS).load;
    assert_eq!((decoding.sequences, decoding.queue.total()), (10, PrefillWork::NONE));
    for request in 0..20 {
        fleet.complete(RequestId(request), NOW_MS);
    }
    // The other reservations expire.
    let much_later = NOW_MS + ask(0).expires_in_ms;
    fleet.place(&RoutingRequest { is_dry_run: true, ..ask(99) }, &idle(4), much_later).unwrap();
    assert_eq!(fleet.reservation_count(), 0);
    assert_eq!(fleet.worker(worker(0), much_later).load, WorkerUtilization::default());
}

#[test]
fn a_dry_run_changes_nothing() {
    let mut fleet = fleet();
    let dry = RoutingRequest { is_dry_run: true, session: Some(5), ..ask(1) };
    let (outcome, explanation) = fleet.explain(&dry, &idle(3), NOW_MS).unwrap();
    assert_eq!((outcome.reservation, explanation.candidates.len()), (None, 3));
    assert_eq!(Ok(outcome.placement), explanation.placement);
    assert_eq!(fleet.reservation_count(), 0);
    assert!((0..3).all(|number| fleet.worker(worker(number), NOW_MS).working_set_tokens == 0));
}

#[test]
fn a_session_stays_with_its_worker() {
    let mut fleet = fleet();
    let first = fleet.place(&RoutingRequest { session: Some(7), ..ask(1) }, &idle(8), NOW_MS);
    let first = first.unwrap().placement.worker;
    fleet.complete(RequestId(1), NOW_MS);
    for request in 2..20 {
        let again = RoutingRequest { session: Some(7), previous_worker: Some(first), ..ask(request) };
        let placed = fleet.place(&again, &idle(8), NOW_MS).unwrap().placement;
        assert_eq!((placed.worker, placed.terms.affinity_s > 0.0), (first, true));
        fleet.complete(RequestId(request), NOW_MS);
    }
}

#[test]
fn near_blocks_are_loaded_first_and_slow_ones_computed() {
    let mut fleet = fleet();
    let stored = StoreSources { other_memory_blocks: 40, other_disk_blocks: 29, ..StoreSources::default() };
    let candidates = [WorkerCandidate { stored, ..candidate(0, 10, 30, 40) }];
    let plan = fleet.place(&ask(1), &candidates, NOW_MS).unwrap().placement.plan;
    let steps: Vec<_> = plan.loads.iter().map(|step| (step.tier, step.origin, step.blocks)).collect();
    assert_eq!(plan.resident_blocks, 10);
    // The worker's own disk has fewer blocks than the nodes.
    assert_eq!(
        steps,
        [
            (Tier::Host, Origin::Worker, 20),
            (Tier::Nvme, Origin::Cluster, 29),
            (Tier::Host, Origin::Cluster, 40)
        ]
    );
    fleet.complete(RequestId(1), NOW_MS);
    // Very slow paths are not used.
    let slow = TransferReport { bytes: 64 << 20, ahead_bytes: 0, seconds: 20.0 };
    let transfers = [Tier::Host, Tier::Nvme].map(|tier| (SourceTier { origin: Origin::Cluster, tier }, slow));
    let report = WorkerReport { transfers: transfers.repeat(200), ..WorkerReport::default() };
    assert_eq!(fleet.apply_report(worker(0), &report, NOW_MS).accepted, 400);
    let plan = fleet.place(&ask(2), &candidates, NOW_MS).unwrap().placement.plan;
    assert_eq!((plan.compute_from_block, plan.not_worth_loading_blocks), (30, 69));
}

#[test]
fn sources_are_ranked_from_the_gpu_to_computing() {
    let none = StoreSources::default();
    let on_host = |number, stored| WorkerCandidate { stored, ..candidate(number, 0, 0, 0) };
    let candidates = [
        candidate(0, 99, 99, 99),
        on_host(1, StoreSources { own_memory_blocks: 99, ..none }),
        on_host(2, StoreSources { own_memory_blocks: 90, other_memory_blocks: 9, ..none }),
        on_host(3, StoreSources { other_memory_blocks: 99, ..none }),
        on_host(4, StoreSources { own_disk_blocks: 99, ..none }),
        on_host(5, StoreSources { other_disk_blocks: 99, ..none }),
        on_host(6, none),
    ];
    let (_, explanation) = fleet().explain(&ask(1), &candidates, NOW_MS).unwrap();
    assert!(explanation.candidates.iter().map(|candidate| candidate.candidate_index).eq(0..7));
}

#[test]
fn an_unknown_session_returns_to_the_host_that_stores_it_unless_that_has_a_queue() {
    let mut fleet = fleet();
    // Worker 0 has less memory, and a session in it. The speed of the network is still unknown.
    for (number, blocks_max) in [(0, 150), (1, 1_000)] {
        let report = WorkerReport { blocks_max: Some(blocks_max), ..WorkerReport::default() };
        fleet.apply_report(worker(number), &report, NOW_MS);
    }
    serve(&mut fleet, 1, &idle(1), NOW_MS);
    let none = StoreSources::default();
    let on_host = |number, stored| WorkerCandidate { stored, ..candidate(number, 0, 0, 0) };
    let stored_on_first = |blocks| {
        let own = StoreSources { own_memory_blocks: blocks, ..none };
        [on_host(0, own), on_host(1, StoreSources { other_memory_blocks: blocks, ..none })]
    };
    let chosen = |fleet: &mut Fleet, candidates: &[WorkerCandidate]| {
        let request = RoutingRequest { session: Some(2), is_dry_run: true, ..ask(2) };
        fleet.place(&request, candidates, NOW_MS).unwrap().placement.worker
    };
    assert_eq!(chosen(&mut fleet, &stored_on_first(90)), worker(0).id);
    assert_eq!(chosen(&mut fleet, &stored_on_first(30)), worker(1).id, "only the system prompt is stored");
    let on_other_gpu = [stored_on_first(90)[0], candidate(1, 90, 90, 90)];
    assert_eq!(chosen(&mut fleet, &on_other_gpu), worker(1).id);

    fleet.place(&ask(3), &idle(1), NOW_MS).unwrap();
    assert_eq!(chosen(&mut fleet, &stored_on_first(90)), worker(1).id, "the host computes a long prompt");
}

#[test]
fn the_speed_of_a_hosts_network_outlives_its_engines() {
    let mut fleet = fleet();
    let node = Some(NodeId(3));
    let slow = TransferReport { bytes: 64 << 20, ahead_bytes: 0, seconds: 20.0 };
    let transfers = vec![(SourceTier { origin: Origin::Cluster, tier: Tier::Host }, slow); 8];
    fleet.apply_report(worker(0), &WorkerReport { transfers, node, ..WorkerReport::default() }, NOW_MS);
    fleet.reset_worker(worker(0).id);
    for (node, loaded_blocks) in [(node, 0), (Some(NodeId(4)), 99)] {
        let stored = StoreSources { node, other_memory_blocks: 99, ..StoreSources::default() };
        let candidates = [WorkerCandidate { stored, ..candidate(1, 0, 0, 0) }];
        let placed =
            fleet.place(&RoutingRequest { is_dry_run: true, ..ask(1) }, &candidates, NOW_MS).unwrap();
        assert_eq!(placed.placement.plan.loaded_blocks(), loaded_blocks);
    }
}

#[test]
fn loads_in_flight_delay_later_ones_until_they_end() {
    let mut fleet = fleet();
    let source_tier = SourceTier { origin: Origin::Cluster, tier: Tier::Host };
    let stored = StoreSources { other_memory_blocks: 99, ..StoreSources::default() };
    let candidates = [WorkerCandidate { stored, ..candidate(0, 0, 0, 0) }];
    let start =
        |fleet: &Fleet| fleet.load_speeds.speed(source_tier, source_tier.link(worker(0).id, None)).start_s();
    let before = start(&fleet);
    fleet.place(&ask(1), &candidates, NOW_MS).unwrap();
    let busy = start(&fleet);
    // 99 blocks of 2 MiB at 10 GB/s.
    assert!((busy - before - 99.0 * f64::from(2 << 20) / 10e9).abs() < 1e-6, "{before} {busy}");
    fleet.prefill_done(RequestId(1), NOW_MS);
    assert!((start(&fleet) - before).abs() < 1e-12);
    // Transfers without a report time out.
    fleet.place(&ask(2), &candidates, NOW_MS).unwrap();
    fleet.complete(RequestId(77), NOW_MS + 60_000);
    assert!((start(&fleet) - before).abs() < 1e-12);
}

#[test]
fn a_new_worker_starts_with_the_model_of_its_family() {
    let mut fleet = fleet();
    let slow = PrefillCurve::new(0.05, 4e-4, 1.3e-8).unwrap();
    let prefills = (1..400_u32)
        .map(|step| {
            let (new_tokens, cached_tokens) = (step * 37 % 9_000 + 1, step * 101 % 20_000);
            let seconds = slow.seconds(PrefillWork::new(new_tokens, cached_tokens).unwrap());
            PrefillReport { new_tokens, cached_tokens, seconds }
        })
        .collect();
    let report = WorkerReport { prefills, ..WorkerReport::default() };
    assert_eq!(fleet.apply_report(worker(0), &report, NOW_MS).accepted, 399);
    let work = PrefillWork::new(8_000, 0).unwrap();
    let near = |worker: Worker, curve: &PrefillCurve| {
        let ratio = worker.prefill.seconds(work) / curve.seconds(work);
        assert!((ratio - 1.0).abs() < 0.1, "{ratio}");
    };
    near(fleet.worker(worker(0), NOW_MS), &slow);
    near(fleet.worker(worker(1), NOW_MS), &slow);
    let other = PartitionKey::new("another", "default", None, BLOCK_TOKENS).unwrap();
    let stranger = FamilyId::of(&other).worker(&WorkerKey::new("engine", 0).unwrap());
    near(fleet.worker(stranger, NOW_MS), &PrefillCurve::PRIOR);
    fleet.remove_worker(worker(0).id);
    fleet.remove_family(worker(0).family);
    near(fleet.worker(worker(0), NOW_MS), &PrefillCurve::PRIOR);
}

#[test]
fn a_worker_without_measurements_does_not_seem_faster_than_the_one_with_the_prompt() {
    let mut fleet = fleet();
    // Both workers are known before the first measurement, which is 40 times slower than the prior.
    for number in 0..2 {
        fleet.apply_report(worker(number), &WorkerReport::default(), NOW_MS);
    }
    let seconds = 40.0 * PrefillCurve::PRIOR.seconds(PrefillWork::new(6_400, 0).unwrap());
    let prefills = vec![PrefillReport { new_tokens: 6_400, cached_tokens: 0, seconds }; 4];
    fleet.apply_report(worker(0), &WorkerReport { prefills, ..WorkerReport::default() }, NOW_MS);

    let candidates = [candidate(0, 80, 80, 80), candidate(1, 0, 0, 0)];
    assert_eq!(fleet.place(&ask(1), &candidates, NOW_MS).unwrap().placement.worker, worker(0).id);
}

#[test]
fn a_session_stays_where_the_router_knows_nothing_of_its_prompt() {
    // Each of the worker's sessions continues at once. None of their blocks is known, and the other workers are idle.
    let next_turn = |session: u64, assumed_tokens| RoutingRequest {
        session: Some(session),
        prompt_tokens: 100_500,
        output_tokens: Some(64),
        previous_worker: Some(worker(2).id),
        assumed_tokens,
        ..ask(session.into())
    };
    let count_staying = |assumed_tokens| {
        let mut fleet = fleet();
        let mut count = 0;
        for session in 0..16 {
            let placement =
                fleet.place(&next_turn(session, assumed_tokens), &idle(4), NOW_MS).unwrap().placement;
            assert_eq!(placement.plan.cached_tokens, 0, "the plan states only what is known");
            count += u32::from(placement.worker == worker(2).id);
        }
        count
    };
    assert_eq!(count_staying(100_000), 16);
    assert!(count_staying(0) < 8);
}

#[test]
fn a_report_ends_the_reservations_of_requests_that_the_worker_does_not_have() {
    let mut fleet = fleet();
    for request in 1..=3 {
        fleet.place(&ask(request), &idle(1), NOW_MS).unwrap();
    }
    fleet.prefill_done(RequestId(1), NOW_MS);
    // The report is from before the end of that prefill.
    let one =
        ReportedUtilization { waiting_requests: 1, waiting_tokens: 6_400, ..ReportedUtilization::default() };
    let report = WorkerReport { load: Some(one), ..WorkerReport::default() };
    fleet.apply_report(worker(0), &report, NOW_MS + 1_000);
    assert_eq!(fleet.reservation_count(), 3, "the requests may still be in flight");

    fleet.apply_report(worker(0), &report, NOW_MS + ARRIVAL_MS);
    let load = fleet.worker(worker(0), NOW_MS + ARRIVAL_MS).load;
    assert_eq!((load.queue.total().requests(), load.sequences), (0, 1));
    // The remaining request ends with its completion, and not with the next report.
    fleet.complete(RequestId(1), NOW_MS + ARRIVAL_MS);
    assert_eq!(fleet.worker(worker(0), NOW_MS + ARRIVAL_MS).load, WorkerUtilization::default());
}

#[test]
fn a_worker_without_events_is_offline_only_if_nothing_else_shows_that_it_runs() {
    let mut fleet = fleet();
    fleet.apply_report(worker(0), &WorkerReport::default(), NOW_MS);
    fleet.set_events_lost(worker(0), true);
    assert!(fleet.place(&ask(1), &idle(1), NOW_MS).is_err());
    assert!(
        fleet.place(&RoutingRequest { are_candidates_healthy: true, ..ask(2) }, &idle(1), NOW_MS).is_ok()
    );

    fleet.apply_report(worker(0), &WorkerReport::default(), NOW_MS + 1_000);
    // Each further attempt to connect fails too.
    fleet.set_events_lost(worker(0), true);
    assert!(!fleet.worker(worker(0), NOW_MS + 2_000).is_offline);
    assert!(fleet.worker(worker(0), NOW_MS + 11_000).is_offline);
}

#[test]
fn each_request_counts_once_whether_it_is_reported_or_reserved() {
    let mut fleet = fleet();
    let load = ReportedUtilization {
        waiting_requests: 4,
        waiting_tokens: 40_000,
        running_sequences: 9,
        blocks: 500,
    };
    let report = WorkerReport { load: Some(load), blocks_max: Some(900), ..WorkerReport::default() };
    fleet.apply_report(worker(0), &report, NOW_MS);
    let seen = fleet.worker(worker(0), NOW_MS + 9_000);
    assert_eq!((seen.load.queue.total().tokens(), seen.load.queue.total().requests()), (40_000, 4));
    assert_eq!((seen.load.sequences, seen.load.blocks, seen.blocks_max), (13, 500, 900));
    fleet.place(&ask(1), &idle(1), NOW_MS).unwrap();
    assert_eq!(fleet.worker(worker(0), NOW_MS).load.sequences, 14);
    // The next report includes the placed request, and another one has ended.
    fleet.apply_report(worker(0), &report, NOW_MS);
    let both = fleet.worker(worker(0), NOW_MS).load;
    assert_eq!((both.queue.total().tokens(), both.sequences, both.blocks), (40_000, 13, 500));
    let stale = fleet.worker(worker(0), NOW_MS + 11_000).load;
    assert_eq!((stale.queue.total().tokens(), stale.sequences), (6_400, 1));
}

#[test]
fn a_report_overrides_the_guess_that_prompts_are_computed() {
    let mut fleet = fleet();
    for request in 0..20 {
        fleet.place(&ask(request), &idle(1), NOW_MS).unwrap();
        fleet.prefill_expected(RequestId(request), NOW_MS);
    }
    let queued_tokens = |fleet: &Fleet| fleet.worker(worker(0), NOW_MS).load.queue.total().tokens();
    assert_eq!(queued_tokens(&fleet), 0);

    for waiting_requests in [18, 5, 0] {
        let running_sequences = 20 - waiting_requests;
        let load =
            ReportedUtilization { waiting_requests, running_sequences, ..ReportedUtilization::default() };
        fleet.apply_report(worker(0), &WorkerReport { load: Some(load), ..WorkerReport::default() }, NOW_MS);
        assert_eq!(queued_tokens(&fleet), waiting_requests * 6_400);
    }
}

#[test]
fn the_cost_of_decoding_does_not_depend_on_the_size_of_blocks() {
    let decode_s = |block_tokens| {
        let request = RoutingRequest::new(RequestId(1), 127_744, block_tokens);
        fleet().place(&request, &idle(1), NOW_MS).unwrap().placement.terms.decode_s
    };
    assert_eq!(decode_s(16), decode_s(1_024));
}

#[test]
fn reports_mark_full_workers() {
    let mut fleet = fleet();
    let load = ReportedUtilization { blocks: 1_990, ..ReportedUtilization::default() };
    let full = WorkerReport { load: Some(load), blocks_max: Some(1_000), ..WorkerReport::default() };
    fleet.apply_report(worker(0), &full, NOW_MS);
    let outcome = fleet.place(&ask(1), &idle(2), NOW_MS).unwrap();
    assert_eq!((outcome.placement.worker, outcome.placement.is_overloaded), (worker(1).id, false));
    let overloaded = fleet.place(&ask(2), &idle(1), NOW_MS).unwrap().placement;
    assert_eq!((overloaded.worker, overloaded.is_overloaded), (worker(0).id, true));
    let refused = RoutingRequest { refuse_when_full: true, ..ask(3) };
    let error = fleet.place(&refused, &idle(1), NOW_MS).unwrap_err();
    assert_eq!(hearth_proto::Classified::kind(&error), ErrorKind::Retry);
    assert!(matches!(error, RoutingError::Place(PlaceError::AllExcluded { memory: 1, .. })));
}

#[test]
fn invalid_reports_change_nothing() {
    let mut fleet = fleet();
    let prefill = PrefillReport { new_tokens: 0, cached_tokens: 0, seconds: 1.0 };
    let transfer = TransferReport { bytes: 0, ahead_bytes: 0, seconds: 1.0 };
    let report = WorkerReport {
        prefills: vec![prefill; 3],
        node: None,
        transfers: vec![(SourceTier { origin: Origin::Worker, tier: Tier::Host }, transfer)],
        load: Some(ReportedUtilization { blocks: u64::MAX, ..ReportedUtilization::default() }),
        blocks_max: Some(0),
        block_bytes: Some(u64::MAX),
    };
    let before = fleet.worker(worker(0), NOW_MS);
    let taken = fleet.apply_report(worker(0), &report, NOW_MS);
    assert_eq!((taken.accepted, taken.rejected.len()), (0, 5), "{taken:?}");
    assert_eq!(fleet.worker(worker(0), NOW_MS), before);
}

#[test]
fn requests_out_of_range_are_refused() {
    let mut fleet = fleet();
    let none = RoutingRequest { prompt_tokens: 0, ..ask(1) };
    let error = fleet.place(&none, &idle(1), NOW_MS).unwrap_err();
    assert_eq!(hearth_proto::Classified::kind(&error), ErrorKind::FixRequest);
    let error = fleet.place(&ask(1), &[], NOW_MS).unwrap_err();
    assert_eq!(error, RoutingError::Place(PlaceError::NoCandidates));
    assert!(
        ask(1).with_expiry(0).is_err()
            && ask(1).with_expiry(u64::MAX).is_err()
            && ask(1).with_expiry(1).is_ok()
    );
    assert!(
        ask(1).with_output_tokens(Some(u32::MAX)).is_err()
            && ask(1).with_output_tokens(Some(1 << 20)).is_ok()
    );
    assert_eq!(parse_request_id(&"f".repeat(32)), Some(RequestId(u128::MAX)));
    assert_eq!(parse_request_id(&format!("+{}", "1".repeat(31))), None);
    assert_eq!(
        (parse_request_id("+1"), parse_request_id(&"g".repeat(32)), parse_request_id("")),
        (None, None, None)
    );
}

#[test]
fn a_repeated_request_stays_and_counts_once() {
    let mut fleet = fleet();
    let candidates = [candidate(0, 90, 90, 90), candidate(1, 0, 0, 0)];
    let first = fleet.place(&ask(1), &candidates, NOW_MS).unwrap();
    let load = fleet.worker(worker(0), NOW_MS).load;
    let again = fleet.place(&ask(1), &candidates, NOW_MS).unwrap();
    assert_eq!((first.placement.worker, first.reservation), (worker(0).id, again.reservation));
    assert_eq!((fleet.worker(worker(0), NOW_MS).load, fleet.reservation_count()), (load, 1));
    // If the request cannot be placed again, its reservation is unchanged.
    fleet.prefill_done(RequestId(1), NOW_MS);
    let load = fleet.worker(worker(0), NOW_MS).load;
    fleet.place(&ask(1), &[], NOW_MS).unwrap_err();
    assert_eq!((fleet.worker(worker(0), NOW_MS).load, fleet.reservation_count()), (load, 1));
    // A complete request is not reserved again.
    fleet.complete(RequestId(1), NOW_MS);
    let late = fleet.place(&ask(1), &candidates, NOW_MS).unwrap();
    assert_eq!((late.reservation, fleet.reservation_count()), (None, 0));
}

#[test]
fn a_restarted_worker_has_no_load() {
    let mut fleet = fleet();
    for request in 1..=3 {
        let candidate = candidate(u32::from(request == 3), 0, 0, 0);
        fleet.place(&ask(request), &[candidate], NOW_MS).unwrap();
    }
    let other = fleet.worker(worker(1), NOW_MS).load;
    fleet.reset_worker(worker(0).id);
    assert_eq!(
        (fleet.worker(worker(0), NOW_MS).load, fleet.reservation_count()),
        (WorkerUtilization::default(), 1)
    );
    assert_eq!(fleet.worker(worker(1), NOW_MS).load, other);
}

#[test]
fn an_offline_worker_is_not_chosen() {
    let mut fleet = fleet();
    let candidates = [candidate(0, 90, 90, 90), candidate(1, 0, 0, 0)];
    fleet.set_events_lost(worker(0), true);
    let outcome = fleet.place(&ask(1), &candidates, NOW_MS).unwrap();
    assert_eq!(outcome.placement.worker, worker(1).id);
    fleet.set_events_lost(worker(0), false);
    let outcome = fleet.place(&ask(2), &candidates, NOW_MS).unwrap();
    assert_eq!(outcome.placement.worker, worker(0).id);
}

/// Serves a request of a session at once, and returns its worker.
fn serve(fleet: &mut Fleet, session: u64, candidates: &[WorkerCandidate], now_ms: u64) -> WorkerId {
    let request =
        RoutingRequest { session: Some(session), ..ask(u128::from(session) << 64 | u128::from(now_ms)) };
    let placed = fleet.place(&request, candidates, now_ms).unwrap();
    fleet.complete(request.request, now_ms);
    placed.placement.worker
}

#[test]
fn a_long_session_avoids_the_worker_of_one_that_runs_a_tool() {
    // Worker 0 has space for one of the sessions. Worker 1 computes a short prompt.
    let second_worker = |sized_workers: &[u32], pause_ms| {
        let mut fleet = fleet();
        let report = WorkerReport { blocks_max: Some(180), ..WorkerReport::default() };
        for number in sized_workers.iter() {
            fleet.apply_report(worker(*number), &report, NOW_MS);
        }
        serve(&mut fleet, 1, &idle(1), NOW_MS);
        let short = RoutingRequest { prompt_tokens: 500, ..ask(1) };
        fleet.place(&short, &idle(2)[1..], NOW_MS + pause_ms).unwrap();
        serve(&mut fleet, 2, &idle(2), NOW_MS + pause_ms)
    };
    assert_eq!(second_worker(&[0, 1], 5_000), worker(1).id);
    assert_eq!(second_worker(&[0, 1], 3_600_000), worker(0).id, "the first session has ended");
    assert_eq!(second_worker(&[0], 5_000), worker(0).id, "a worker of unknown size is not preferred");
}

#[test]
fn sessions_count_until_they_are_idle_or_their_worker_restarts() {
    for is_completed_first in [false, true] {
        let mut fleet = fleet();
        if is_completed_first {
            fleet.complete(RequestId(1), NOW_MS);
        }
        let request = RoutingRequest { session: Some(7), ..ask(1) };
        fleet.place(&request, &idle(1), NOW_MS).unwrap();
        if !is_completed_first {
            fleet.complete(RequestId(1), NOW_MS);
        }
        let tokens = |fleet: &Fleet| fleet.worker(worker(0), NOW_MS).working_set_tokens;
        assert_eq!(tokens(&fleet), 6_400);
        let mut restarted = fleet.clone();
        restarted.reset_worker(worker(0).id);
        fleet.complete(RequestId(1), NOW_MS + 60_000);
        assert_eq!([tokens(&fleet), tokens(&restarted)], [0, 0]);
    }
}

#[test]
fn sessions_become_idle_although_a_request_id_is_reused() {
    let mut fleet = fleet();
    for session in [1, 2, 3] {
        if session == 3 {
            fleet.complete(RequestId(1), NOW_MS);
        }
        let request = RoutingRequest { session: Some(session), ..ask(1) };
        fleet.place(&request, &idle(1), NOW_MS).unwrap();
    }
    serve(&mut fleet, 4, &idle(2)[1..], NOW_MS + 60_000);
    assert_eq!(fleet.worker(worker(0), NOW_MS).working_set_tokens, 0);
}
