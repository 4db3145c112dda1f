//! Tests of the order of the queue, of the budgets of ranks, and of the bounds.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;

const STEP_TOKENS: u32 = 2_048;
const LIMITS: RankLimits = RankLimits {
    is_available: true,
    requests_max: 256,
    step_tokens: STEP_TOKENS,
    step_requests: usize::MAX,
    prompt_step_tokens: u32::MAX,
};
const SHARE: TenantShare = TenantShare { weight: 1.0, running_max: usize::MAX };
/// A prompt that takes the whole budget of a rank.
const LONG_TOKENS: u32 = 100_000;

fn rank(engine: &str) -> RankId {
    RankId { engine: engine.into(), index: 0 }
}

fn queue_for(engines: &[&str], limits: RankLimits) -> RequestQueue<i32> {
    let mut queue = RequestQueue::default();
    queue.set_ranks(engines.iter().map(|engine| (rank(engine), limits)));
    queue
}

fn request(uncached_tokens: u32) -> QueuedRequest<i32> {
    QueuedRequest {
        tenant: "a".into(),
        share: SHARE,
        precedence: 0,
        engines: None,
        choices: 1,
        uncached_tokens,
        new_tokens: 0,
    }
}

fn add(queue: &mut RequestQueue<i32>, request: QueuedRequest<i32>) -> Ticket {
    queue.add(request).expect("the queue has space")
}

fn add_many(queue: &mut RequestQueue<i32>, count: usize, request: &QueuedRequest<i32>) -> Vec<Ticket> {
    (0..count).map(|_| add(queue, request.clone())).collect()
}

fn start_all(queue: &mut RequestQueue<i32>, now_ms: u64) -> Vec<Ticket> {
    std::iter::from_fn(|| queue.start_next(now_ms)).collect()
}

/// Starts the next request on the engine "one", and ends it.
fn serve_next(queue: &mut RequestQueue<i32>) -> Ticket {
    let ticket = queue.start_next(0).expect("a request waits");
    queue.place(ticket, rank("one"), queue.requests[&ticket].request.uncached_tokens);
    queue.remove(ticket, 0);
    ticket
}

#[test]
fn a_rank_gets_two_steps_and_each_first_token_starts_a_further_request() {
    let mut queue = queue_for(&["one"], LIMITS);
    let tickets = add_many(&mut queue, 10, &request(STEP_TOKENS / 2));
    assert_eq!(start_all(&mut queue, 0), tickets[..4]);
    queue.record_output(tickets[0]);
    queue.record_output(tickets[0]);
    assert_eq!(start_all(&mut queue, 0), [tickets[4]]);
    queue.release_tokens(tickets[1]);
    queue.remove(tickets[2], 0);
    assert_eq!(start_all(&mut queue, 0), tickets[5..7]);
}

#[test]
fn short_prompts_pass_a_long_one_only_if_the_engine_divides_its_steps() {
    for (prompt_step_tokens, passes) in [(u32::MAX, false), (512, true)] {
        let mut queue = queue_for(&["one"], RankLimits { prompt_step_tokens, ..LIMITS });
        add(&mut queue, request(LONG_TOKENS));
        assert_eq!(start_all(&mut queue, 0).len(), 1);
        add(&mut queue, request(10));
        assert_eq!(queue.start_next(0).is_some(), passes);
    }
}

#[test]
fn precedence_decides_before_the_uncached_tokens() {
    let mut queue = queue_for(&["one"], LIMITS);
    let [long, short, urgent, evicted, background] = [(0, 90_000), (0, 500), (5, 99_000), (0, 10), (-1, 1)]
        .map(|(precedence, tokens)| add(&mut queue, QueuedRequest { precedence, ..request(tokens) }));
    queue.set_uncached_tokens(evicted, 50_000);
    assert!(queue.is_among_next(short, 2) && !queue.is_among_next(evicted, 2));
    assert_eq!([(); 5].map(|()| serve_next(&mut queue)), [urgent, short, evicted, long, background]);
}

#[test]
fn a_prompt_that_was_evicted_during_its_wait_returns_to_the_line_once() {
    let mut queue = queue_for(&["one"], LIMITS);
    let [evicted, cached, longest] = [10, 20, LONG_TOKENS].map(|tokens| add(&mut queue, request(tokens)));
    assert_eq!(queue.start_next(0), Some(evicted));
    assert!(!queue.defer_if_evicted(evicted, 100, 0) && queue.defer_if_evicted(evicted, 9_000, 0));
    queue.resume(evicted);
    assert_eq!(serve_next(&mut queue), cached);

    assert_eq!(queue.start_next(0), Some(evicted));
    assert!(!queue.defer_if_evicted(evicted, 90_000, 0));
    queue.remove(evicted, 0);
    assert_eq!(queue.start_next(0), Some(longest));
    assert!(!queue.defer_if_evicted(longest, u32::MAX, 0), "no other request waits");
}

#[test]
fn an_estimate_counts_only_if_it_arrives_before_the_start() {
    let mut queue = queue_for(&["one"], LIMITS);
    let tickets = add_many(&mut queue, 2, &request(LONG_TOKENS));
    assert_eq!(start_all(&mut queue, 0), [tickets[0]]);
    for (ticket, expected) in tickets.into_iter().zip([(false, LONG_TOKENS), (true, 7)]) {
        queue.set_uncached_tokens(ticket, 7);
        assert_eq!((queue.is_estimated(ticket), queue.uncached_tokens(ticket)), expected);
    }
}

#[test]
fn a_request_without_prefill_passes_the_budget_but_not_the_limit_of_requests() {
    let mut queue = queue_for(&["one"], RankLimits { requests_max: 2, ..LIMITS });
    let tickets = add_many(&mut queue, 3, &request(LONG_TOKENS));
    assert_eq!(start_all(&mut queue, 0), [tickets[0]]);
    assert!(queue.start_without_budget(tickets[2], 0));
    assert!(!queue.start_without_budget(tickets[1], 0));
    assert_eq!(queue.counts(), (2, 1));
}

#[test]
fn a_new_prompt_starts_before_a_shorter_one_that_was_evicted() {
    let mut queue = queue_for(&["one"], LIMITS);
    let evicted = add(&mut queue, request(20_000));
    let new = add(&mut queue, QueuedRequest { new_tokens: LONG_TOKENS, ..request(LONG_TOKENS) });
    assert_eq!([(); 2].map(|()| serve_next(&mut queue)), [new, evicted]);
}

#[test]
fn a_long_prompt_and_a_low_precedence_start_although_better_requests_keep_arriving() {
    let background = QueuedRequest { precedence: -1, ..request(1) };
    for (starved, other_tokens, others_min) in
        [(request(LONG_TOKENS), 1_000, 150), (request(LONG_TOKENS), 0, 250), (background, 1_000, 50)]
    {
        let mut queue = queue_for(&["one"], LIMITS);
        let starved = add(&mut queue, starved);
        let others = (0..300).take_while(|_| {
            add(&mut queue, request(other_tokens));
            serve_next(&mut queue) != starved
        });
        assert!((others_min..300).contains(&others.count()));
    }
}

#[test]
fn a_long_queue_does_not_return_to_the_order_of_arrival() {
    let mut queue = queue_for(&["one"], LIMITS);
    add_many(&mut queue, 500, &request(LONG_TOKENS));
    let mut short = add(&mut queue, request(1_000));
    let mut long_count = 0;
    for _ in 0..200_000 {
        if serve_next(&mut queue) == short {
            short = add(&mut queue, request(1_000));
        } else {
            long_count += 1;
            add(&mut queue, request(LONG_TOKENS));
        }
    }
    let long_share = f64::from(long_count * 100) / f64::from(long_count * 100 + 200_000 - long_count);
    assert!((0.25..0.6).contains(&long_share), "{long_share}");
}

#[test]
fn weights_of_one_and_three_hold_on_engines_of_any_size() {
    for (requests_max, duration_ms) in [(1, 300), (2, 1_000), (4, 3_000), (64, 20_000)] {
        let mut queue = queue_for(&["one"], RankLimits { requests_max, ..LIMITS });
        let tenants = [("a", 1.0), ("b", 3.0)].map(|(tenant, weight)| QueuedRequest {
            tenant: tenant.into(),
            share: TenantShare { weight, ..SHARE },
            ..request(10)
        });
        for tenant in &tenants {
            add_many(&mut queue, 100, tenant);
        }

        let mut running = VecDeque::new();
        let mut responses = [0.0; 2];
        for step in 0..2_000 {
            let now_ms = step * duration_ms / requests_max as u64;
            if let Some(ended) = running.pop_front() {
                let index = usize::from(&*queue.requests[&ended].request.tenant == "b");
                responses[index] += 1.0;
                queue.remove(ended, now_ms);
                add(&mut queue, tenants[index].clone());
            }
            running.extend(start_all(&mut queue, now_ms));
        }
        let ratio: f64 = responses[1] / responses[0];
        assert!((2.7..3.3).contains(&ratio), "{requests_max} requests: {ratio}");
    }
}

#[test]
fn a_tenant_at_its_limit_and_requests_for_a_full_engine_delay_no_other() {
    let mut queue = queue_for(&["one", "two"], LIMITS);
    let limited =
        QueuedRequest { tenant: "b".into(), share: TenantShare { running_max: 1, ..SHARE }, ..request(1) };
    add_many(&mut queue, 3, &limited);
    let only_one = Some(["one".into()].into());
    add_many(&mut queue, 3, &QueuedRequest { engines: only_one, precedence: 9, ..request(LONG_TOKENS) });
    assert_eq!(start_all(&mut queue, 0).len(), 2);

    let free = add(&mut queue, request(LONG_TOKENS));
    assert_eq!(start_all(&mut queue, 0), [free]);
    assert_eq!(queue.contested_ranks(free), Some(vec![rank("two")]));
}

#[test]
fn each_choice_takes_a_place_of_its_tenant() {
    let mut queue = queue_for(&["one"], LIMITS);
    let single = QueuedRequest { share: TenantShare { running_max: 3, ..SHARE }, ..request(1) };
    let several = add(&mut queue, QueuedRequest { choices: 2, ..single.clone() });
    add_many(&mut queue, 5, &single);
    assert_eq!(start_all(&mut queue, 0).len(), 2);

    queue.remove(several, 0);
    assert_eq!(start_all(&mut queue, 0).len(), 2);
}

#[test]
fn many_choices_fill_their_rank_and_no_other() {
    let mut queue = queue_for(&["one", "two"], RankLimits { requests_max: 2, ..LIMITS });
    let many = add(&mut queue, QueuedRequest { choices: 1_000, ..request(1) });
    assert_eq!(start_all(&mut queue, 0), [many]);
    add_many(&mut queue, 5, &request(1));
    assert_eq!(start_all(&mut queue, 0).len(), 2);

    queue.remove(many, 0);
    assert_eq!(start_all(&mut queue, 0).len(), 2);
}

#[test]
fn placements_beyond_the_limit_of_one_rank_do_not_raise_the_total() {
    let mut queue = queue_for(&["one", "two"], RankLimits { requests_max: 2, ..LIMITS });
    add_many(&mut queue, 10, &request(1));
    while let Some(ticket) = queue.start_next(0) {
        queue.place(ticket, rank("one"), 1);
    }
    assert_eq!(queue.counts(), (4, 6));
}

#[test]
fn a_request_that_has_left_one_engine_waits_for_the_capacity_of_the_other() {
    let mut queue = queue_for(&["one", "two"], LIMITS);
    let tickets = add_many(&mut queue, 2, &request(LONG_TOKENS));
    assert_eq!(start_all(&mut queue, 0), tickets);
    queue.suspend(tickets[1], 0);
    queue.set_engines(tickets[1], Some(["one".into()].into()));
    queue.resume(tickets[1]);
    assert_eq!(start_all(&mut queue, 0), []);
    queue.record_output(tickets[0]);
    assert_eq!(start_all(&mut queue, 0), [tickets[1]]);
}

#[test]
fn an_engine_that_is_down_counts_only_if_no_other_is_left() {
    let mut queue = RequestQueue::default();
    let down = (rank("down"), RankLimits { is_available: false, ..LIMITS });
    queue.set_ranks([down.clone(), (rank("up"), LIMITS)]);
    add_many(&mut queue, 3, &request(LONG_TOKENS));
    assert_eq!(start_all(&mut queue, 0).len(), 1);
    queue.set_ranks([down]);
    assert_eq!(start_all(&mut queue, 0).len(), 1);
}

#[test]
fn a_reported_queue_limits_short_prompts_and_outputs_continue_them_without_a_report() {
    let mut queue = queue_for(&["one"], LIMITS);
    let sent = add_many(&mut queue, 20, &request(10));
    assert_eq!(start_all(&mut queue, 0), sent);
    add_many(&mut queue, 200, &request(10));

    // The number is absurd, or includes the requests of other callers.
    queue.report_waiting(&rank("one"), usize::MAX);
    assert_eq!(start_all(&mut queue, 0), []);
    for ticket in sent {
        queue.record_output(ticket);
    }
    assert_eq!(start_all(&mut queue, 0).len(), QUEUED_REQUESTS_MIN);

    queue.report_waiting(&rank("one"), 0);
    assert_eq!(start_all(&mut queue, 0).len(), 20, "the limit follows the rate of outputs");
    queue.report_waiting(&rank("one"), 0);
    assert_eq!(start_all(&mut queue, 0).len(), 40);
}

#[test]
fn the_bounds_allow_as_many_requests_as_if_only_the_limit_of_requests_applied() {
    let mut queue = queue_for(&["one", "two"], LIMITS);
    let mut accepted = Vec::new();
    for tenant in 0..10 {
        let request = QueuedRequest { tenant: tenant.to_string().into(), ..request(LONG_TOKENS) };
        let mut count = 0;
        while queue.add(request.clone()).is_ok() {
            start_all(&mut queue, 0);
            count += 1;
        }
        accepted.push(count);
    }
    assert_eq!(accepted[0], 2 * LIMITS.requests_max + TENANT_WAITING_MAX);
    assert_eq!(queue.counts(), (2, 2 * LIMITS.requests_max + WAITING_MAX - 2));
}

proptest! {
    /// Requests pass through their stages in any order, while engines come and go.
    #[test]
    fn no_request_waits_beside_an_idle_rank_and_nothing_leaks(
        steps in prop::collection::vec((0..11, any::<prop::sample::Index>(), 0..10_000_u32), 0..200),
    ) {
        let mut queue = queue_for(&["one", "two"], LIMITS);
        let mut ranks = [rank("one"), rank("two")];
        let mut tickets = Vec::new();
        for (now_ms, (kind, index, number)) in (0..).zip(steps) {
            let engine = if number % 2 == 0 { "one" } else { "two" };
            let position = index.index(tickets.len().max(1));
            match (kind, tickets.get(position).copied()) {
                (0, _) => queue.report_waiting(&rank(engine), number as usize % 7),
                (1, _) => {
                    ranks[1] = rank(engine);
                    queue.set_ranks(ranks.clone().map(|rank| (rank, LIMITS)));
                }
                (2, Some(ticket)) => queue.place(ticket, rank(engine), number),
                (3, Some(ticket)) => queue.record_output(ticket),
                (4, Some(ticket)) => queue.set_uncached_tokens(ticket, number),
                (5, Some(ticket)) => {
                    queue.suspend(ticket, now_ms);
                    queue.resume(ticket);
                }
                (6, Some(_)) => queue.remove(tickets.swap_remove(position), now_ms),
                (7, Some(ticket)) => queue.release_tokens(ticket),
                (8, Some(ticket)) => _ = queue.start_without_budget(ticket, now_ms),
                _ => tickets.push(add(&mut queue, QueuedRequest { tenant: engine.into(), ..request(number) })),
            }
            start_all(&mut queue, now_ms);
            for rank in &ranks {
                let is_busy = queue.requests.values().any(|entry| match &entry.stage {
                    RequestStage::Running(charge) => charge.rank.as_ref() == Some(rank) && !charge.has_output,
                    _ => false,
                });
                prop_assert!(is_busy || queue.counts().1 == 0);
            }
        }

        for ticket in tickets {
            queue.remove(ticket, 0);
        }
        prop_assert!(queue.tenants.is_empty() && queue.counts() == (0, 0));
        prop_assert!(queue.is_idle(&rank("one")) && queue.is_idle(&rank("two")));
    }
}
