//! The order of requests with and without memory pressure, and the bounds of the queue.

use proptest::prelude::*;

use super::*;

const SHARE: TenantShare = TenantShare { weight: 1.0, running_max: usize::MAX };
const LIGHT: TenantShare = TenantShare { weight: 0.1, ..SHARE };
const PART_TOKENS: usize = 1_024;
/// One engine, on which four prompts of [`request`] run at a time. A fifth one fits if it is urgent.
const CAPACITY: EngineCapacity = EngineCapacity {
    engines: 1,
    requests: 256,
    engine_tokens: Some(10 * PART_TOKENS as u64),
    store_tokens: 0,
};
const MINUTE_MS: u64 = 60_000;

type Queue = AdmissionQueue<i8>;

/// Returns a prompt with [`PART_TOKENS`] for each number.
fn prompt(parts: &[u64]) -> Footprint {
    let chunks = |part: &u64| part.to_le_bytes().into_iter().cycle().take(PART_TOKENS / CHUNK_TOKENS);
    Footprint::new(parts.iter().flat_map(chunks).collect(), 0)
}

fn request(session: u64) -> AdmissionRequest<i8> {
    AdmissionRequest {
        tenant: 0,
        share: SHARE,
        precedence: 0,
        is_urgent: false,
        is_auxiliary: false,
        session,
        prompt: prompt(&[session, session]),
    }
}

/// Adds requests, whose ids are their sessions, and returns those that start.
fn add(queue: &mut Queue, requests: impl IntoIterator<Item = AdmissionRequest<i8>>, now_ms: u64) -> Vec<u64> {
    requests.into_iter().for_each(|request| queue.add(request.session, request, now_ms));
    std::iter::from_fn(|| queue.start_next(now_ms)).collect()
}

/// Serves one request of each session, one after the other.
fn serve(queue: &mut Queue, sessions: impl IntoIterator<Item = u64>, now_ms: u64) {
    for session in sessions {
        assert_eq!(add(queue, [request(session)], now_ms), [session]);
        queue.remove(session, now_ms);
    }
}

/// Returns a queue in which the sessions 10 to 14 were used after 0 to 4. The sessions 13 and 14 run.
fn crowded(store_tokens: u64) -> Queue {
    let mut queue = Queue::new(EngineCapacity { store_tokens, ..CAPACITY });
    serve(&mut queue, 0..5, 0);
    serve(&mut queue, (10..15).chain(10..15), MINUTE_MS);
    assert_eq!(add(&mut queue, [13, 14].map(request), MINUTE_MS), [13, 14]);
    queue
}

#[test]
fn an_evicted_session_is_held_back_unless_it_is_urgent_or_the_store_has_it() {
    let queue = &mut crowded(0);
    assert_eq!(add(queue, [0, 10].map(request), MINUTE_MS), [10]);
    assert_eq!(
        add(queue, [AdmissionRequest { precedence: 1, is_urgent: true, ..request(1) }], MINUTE_MS),
        [1]
    );
    assert_eq!(add(&mut crowded(1 << 20), [0, 10].map(request), MINUTE_MS), [0, 10]);
}

#[test]
fn a_held_session_blocks_no_other_tenant_and_starts_after_a_bounded_number_of_requests() {
    let queue = &mut crowded(0);
    let held = || [AdmissionRequest { tenant: 1, share: LIGHT, ..request(0) }];
    for _ in 1..OVERTAKES_MAX {
        // Its client gives up and retries.
        assert!(add(queue, held(), MINUTE_MS).is_empty());
        serve(queue, [10], MINUTE_MS);
    }
    assert_eq!(add(queue, [request(10)], MINUTE_MS), [10, 0]);
}

#[test]
fn a_session_that_loses_its_blocks_while_it_waits_no_longer_precedes_cached_ones() {
    let (queue, later_ms) = (&mut crowded(0), 2 * MINUTE_MS);
    assert_eq!(add(queue, [11, 12, 10].map(request), MINUTE_MS), [11, 12]);
    let urgent = AdmissionRequest { precedence: 1, is_urgent: true, ..request(20) };
    assert_eq!(add(queue, [urgent], later_ms), [20]);
    queue.remove(20, later_ms);
    assert_eq!(add(queue, [request(11)], later_ms), [11]);
}

#[test]
fn a_tenant_below_its_share_is_not_held_back() {
    let heavy = AdmissionRequest { tenant: 1, share: TenantShare { weight: 9.0, ..SHARE }, ..request(0) };
    assert_eq!(add(&mut crowded(0), [heavy], MINUTE_MS), [0]);
}

#[test]
fn the_backlog_of_one_tenant_does_not_starve_the_held_session_of_another() {
    let queue = &mut crowded(0);
    let share = TenantShare { weight: 9.0, running_max: 1 };
    let backlog = (100..300).map(|session| AdmissionRequest { tenant: 1, share, ..request(session) });
    let mut started = add(queue, backlog.chain([request(0)]), MINUTE_MS);
    assert_eq!(started, [100]);
    for _ in 0..3 * OVERTAKES_MAX {
        queue.remove(*started.iter().max().unwrap(), MINUTE_MS);
        started.extend(add(queue, [], MINUTE_MS));
    }
    assert!(started.contains(&0));
}

#[test]
fn new_sessions_keep_their_place_while_the_store_has_space() {
    assert_eq!(add(&mut crowded(1 << 20), [20, 10].map(request), MINUTE_MS), [20, 10]);
    assert_eq!(add(&mut crowded(0), [20, 10].map(request), MINUTE_MS), [10, 20]);
}

#[test]
fn an_auxiliary_request_does_not_count_as_the_blocks_of_its_session() {
    let queue = &mut crowded(0);
    let title = AdmissionRequest { is_auxiliary: true, prompt: Footprint::default(), ..request(0) };
    assert_eq!(add(queue, [title], MINUTE_MS), [0]);
    assert!(add(queue, [request(0)], MINUTE_MS).is_empty());
}

#[test]
fn tenants_with_long_and_short_prompts_receive_equal_memory() {
    let short =
        |session| AdmissionRequest { tenant: 1, prompt: Footprint::new([].into(), 512), ..request(session) };
    let queue = &mut Queue::new(CAPACITY);
    add(queue, (0..20).map(request).chain((20..40).map(short)), 0);
    assert_eq!([0, 1].map(|tenant| queue.tenants[&tenant].running), [2, 8]);
}

#[test]
fn sessions_that_never_return_delay_no_other_and_need_bounded_memory() {
    let queue = &mut Queue::new(CAPACITY);
    serve(queue, (100..200 + SESSIONS_MAX as u64).flat_map(|session| [session; 2]), 0);
    assert_eq!(add(queue, (0..9).map(request), MINUTE_MS), [0, 1, 2, 3]);
    assert_eq!(queue.sessions.len(), SESSIONS_MAX);
}

#[test]
fn after_a_restart_the_retries_of_all_sessions_start_in_order_and_within_the_memory() {
    let queue = &mut Queue::new(CAPACITY);
    assert_eq!(add(queue, (0..100).map(request), 0), [0, 1, 2, 3]);
    let mut started = Vec::new();
    while let Some(&ended) = queue.running.keys().next() {
        queue.remove(ended, ended * MINUTE_MS);
        started.extend(add(queue, [], ended * MINUTE_MS));
        assert!(queue.counts().0 <= 5);
    }
    assert_eq!(started, Vec::from_iter(4..100));
}

#[test]
fn a_shared_prefix_counts_once() {
    let sharing = |session| AdmissionRequest { prompt: prompt(&[100, 101, session]), ..request(session) };
    assert_eq!(add(&mut Queue::new(CAPACITY), (0..9).map(sharing), 0).len(), 6);
}

#[test]
fn a_prompt_beyond_all_caches_is_left_to_the_engine() {
    let huge = AdmissionRequest { prompt: Footprint::new([].into(), 1 << 40), ..request(1) };
    assert_eq!(add(&mut crowded(0), [huge, request(10)], MINUTE_MS), [1, 10]);
}

#[test]
fn tenants_share_engines_by_their_weight() {
    let of = |tenant: u64, share| {
        (100 * tenant..).take(50).map(move |session| AdmissionRequest { tenant, share, ..request(session) })
    };
    let by_count = EngineCapacity { requests: 12, engine_tokens: None, ..CAPACITY };
    for capacity in [by_count, EngineCapacity { engine_tokens: Some(28_000), ..CAPACITY }] {
        let queue = &mut Queue::new(capacity);
        assert_eq!(add(queue, of(0, SHARE), 0).len(), 12);
        add(
            queue,
            of(1, TenantShare { weight: 2.0, ..SHARE }).chain(of(2, TenantShare { running_max: 1, ..SHARE })),
            0,
        );
        for id in 0..11 {
            queue.remove(id, 0);
            add(queue, [], 0);
        }
        assert_eq!([0, 1, 2].map(|tenant| queue.tenants[&tenant].running), [4, 7, 1]);
    }
}

#[test]
fn important_requests_of_a_tenant_start_first() {
    let requests = [(0, -1), (1, 0), (2, 5)]
        .map(|(session, precedence)| AdmissionRequest { precedence, ..request(session) });
    assert_eq!(add(&mut Queue::new(CAPACITY), requests, 0), [2, 1, 0]);
}

proptest! {
    /// Ids repeat, and sessions have several requests at a time.
    #[test]
    fn every_request_starts_and_leaves_nothing_behind(
        steps in prop::collection::vec((any::<bool>(), 0..20_u64, 0..12_u64, -1..2_i8), 0..300),
    ) {
        let (queue, mut now_ms) = (&mut Queue::new(CAPACITY), 0);
        for (is_added, id, session, precedence) in steps {
            now_ms += 5_000;
            match is_added {
                true => queue.add(id, AdmissionRequest { tenant: session % 3, precedence, is_urgent: precedence > 0, ..request(session) }, now_ms),
                false => queue.remove(id, now_ms),
            }
            add(queue, [], now_ms);
            prop_assert!(Some(queue.running_prompts.tokens()) <= CAPACITY.engine_tokens);
        }
        while let Some(id) = queue.running.keys().next().copied() {
            queue.remove(id, now_ms);
            add(queue, [], now_ms);
        }
        prop_assert_eq!((queue.counts(), queue.tenants.len(), queue.running_prompts.tokens()), ((0, 0), 0, 0));
    }

    #[test]
    fn a_set_counts_each_different_prefix_once(
        prompts in prop::collection::vec(prop::collection::vec(0..3_u8, 0..6), 0..30),
    ) {
        let footprint = |chunks: &[u8]| Footprint::new(chunks.into(), (chunks.len() * CHUNK_TOKENS + 1) as u64);
        let mut set = FootprintSet::default();
        prompts.iter().for_each(|chunks| set.add(&footprint(chunks)));
        for first in 0..prompts.len() {
            let rest = &prompts[first..];
            let prefixes: BTreeSet<_> =
                rest.iter().flat_map(|chunks| (1..=chunks.len()).map(|end| &chunks[..end])).collect();
            prop_assert_eq!(set.tokens(), (prefixes.len() * CHUNK_TOKENS + rest.len()) as u64);
            set.remove(&footprint(&rest[0]));
        }
    }
}
