//! Tests of the limits of a listener's connections and memory, and of the choice of the connections that it closes.

use futures::FutureExt;

use super::*;

fn address(last: u8) -> ConnectionOwner {
    ConnectionOwner::Address([10, 0, 0, last].into())
}

#[test]
fn a_new_connection_replaces_the_least_active_one_of_the_greediest_peer() {
    let slots = ConnectionSlots::new(4, usize::MAX);
    let take = |last| slots.take(address(last)).expect("a slot");
    let single = take(1);
    let greedy = [take(2), take(2), take(2)];
    std::thread::sleep(std::time::Duration::from_millis(1));
    for slot in greedy.iter().chain([&single]) {
        slot.confirm();
    }
    greedy[0].record_activity();
    let new = take(3);
    assert_eq!([single.is_evicted(), new.is_evicted()], [false; 2]);
    assert_eq!([0, 1, 2].map(|index| greedy[index].is_evicted()), [false, true, false]);
    assert_eq!(slots.len(), 4);
    drop(greedy);
    assert_eq!(slots.len(), 2, "an evicted connection does not count twice");
}

#[test]
fn a_wave_of_clients_does_not_replace_an_old_connection_in_use() {
    let slots = ConnectionSlots::new(3, usize::MAX);
    let take = || slots.take(address(1)).inspect(ConnectionSlot::confirm).expect("a slot");
    let [node, first, second] = [take(), take(), take()];
    for slot in [&first, &second, &node] {
        std::thread::sleep(Duration::from_millis(1));
        slot.record_activity();
    }
    let _third = take();
    assert!(first.is_evicted() && !node.is_evicted());
}

#[test]
fn connections_that_are_all_active_do_not_lock_out_others() {
    let slots = ConnectionSlots::new(3, usize::MAX);
    let old: Vec<_> = (0..3).map(|_| slots.take(ConnectionOwner::Host).expect("a slot")).collect();
    std::thread::sleep(std::time::Duration::from_millis(1));
    for slot in &old {
        slot.confirm();
        slot.record_activity();
    }
    old[0].make_permanent();
    let new = slots.take(ConnectionOwner::Host).expect("a slot");
    assert_eq!(old.iter().filter(|slot| slot.is_evicted()).count(), 1);
    assert!(!old[0].is_evicted());
    for slot in &old {
        slot.make_permanent();
    }
    new.make_permanent();
    let more = slots.take(ConnectionOwner::Host);
    assert!(more.is_none(), "the permanent ones stay");
}

#[test]
fn the_connections_of_a_tenant_count_together() {
    let slots = ConnectionSlots::new(4, usize::MAX);
    let take = |last, tenant: &str| {
        let mut slot = slots.take(address(last)).expect("a slot");
        slot.set_owner(ConnectionOwner::Tenant(tenant.into()));
        slot
    };
    let modest = take(1, "modest");
    let greedy = [take(2, "greedy"), take(3, "greedy"), take(4, "greedy")];
    let _new = take(5, "modest");
    assert!(greedy[0].is_evicted() && !modest.is_evicted());
    assert_eq!(slots.len(), 4);
}

#[test]
fn the_requests_of_the_greediest_peer_make_room() {
    let slots = ConnectionSlots::new(10, 1_000);
    let take = |last| Arc::new(slots.take(address(last)).expect("a slot"));
    let modest = take(1);
    let greedy = take(2);
    std::thread::sleep(Duration::from_millis(1));
    let late = take(2);
    let held = modest.hold(400);
    let mut growing = greedy.hold(300);
    let other = late.hold(299);
    assert!(![&modest, &greedy, &late].iter().any(|slot| slot.is_evicted()));
    growing.grow(50);
    assert!(greedy.is_evicted() && !modest.is_evicted() && !late.is_evicted());
    growing.grow(1_000);
    assert!(!modest.is_evicted() && !late.is_evicted(), "an evicted connection costs others nothing");
    drop((held, growing, other));
    assert_eq!(slots.held_bytes.load(Ordering::Relaxed), 0, "INV-LEAK");
}

#[test]
fn anonymous_peers_do_not_displace_working_connections() {
    let slots = ConnectionSlots::new(16, 1_600);
    let take = |last| Arc::new(slots.take(address(last)).expect("a slot"));
    let working: Vec<_> = (0..8).map(|_| take(0)).collect();
    let mut requests = Vec::new();
    for slot in &working {
        slot.confirm();
        requests.push(slot.hold(100));
    }
    let _flood: Vec<_> = (1..100).map(|last| take(last).hold(150)).collect();
    let _silent: Vec<_> = (100..200).map(take).collect();
    assert!(!working.iter().any(|slot| slot.is_evicted()));
}

#[test]
fn a_handshake_survives_while_a_confirmed_peer_fills_the_slots() {
    let slots = ConnectionSlots::new(16, usize::MAX);
    let take = |last| slots.take(address(last)).expect("a slot");
    let new = take(1);
    let mut greedy = Vec::new();
    for _ in 0..100 {
        let slot = take(2);
        slot.confirm();
        greedy.push(slot);
    }
    assert!(!new.is_evicted());
}

#[test]
fn an_ipv6_network_is_one_peer_but_mapped_ipv4_addresses_are_not() {
    let network = |text: &str| network_of(text.parse().expect("an address"));
    assert_eq!(network("2001:db8:0:1::1"), network("2001:db8:0:1:ffff::2"));
    assert_ne!(network("2001:db8:0:1::1"), network("2001:db8:0:2::1"));
    assert_ne!(network("::ffff:10.0.0.1"), network("::ffff:10.0.0.2"));
}

#[tokio::test]
async fn announced_payloads_get_only_a_share_of_the_memory() {
    let slots = ConnectionSlots::new(1_000, 900);
    let admit = |last| {
        let slot = Arc::new(slots.take(address(last)).expect("a slot"));
        slot.admit(10, Duration::MAX).now_or_never()
    };
    let greedy: Vec<_> = (0..100).filter_map(|_| admit(0)).collect();
    assert_eq!(greedy.len(), 60);
    let others: Vec<_> = (1..100).filter_map(admit).collect();
    assert_eq!(others.len(), 30, "the rest, and no more");
    drop((greedy, others));
    assert_eq!(slots.held(), 0, "INV-LEAK");
}

#[tokio::test]
async fn a_waiting_payload_evicts_only_slow_senders_of_greedier_peers() {
    let slots = ConnectionSlots::new(10, 100);
    let [modest, slow, waiting] = [1, 2, 2].map(|last| Arc::new(slots.take(address(last)).expect("a slot")));
    let _held = (modest.admit(10, Duration::ZERO).await, slow.admit(80, Duration::ZERO).await);
    modest.start_receiving();
    let mut admitted = pin!(waiting.admit(20, Duration::ZERO));
    let early = tokio::time::timeout(4 * ADMIT_PAUSE_MAX, &mut admitted).await;
    assert!(early.is_err(), "a connection that waits for the store is not slow");
    slow.start_receiving();
    admitted.await;
    assert_eq!([&modest, &slow, &waiting].map(|slot| slot.is_evicted()), [false, true, false]);
}

#[tokio::test]
async fn a_slow_sender_stays_while_the_memory_suffices_for_its_neighbour() {
    let slots = ConnectionSlots::new(10, 100);
    let [slow, neighbour] = [1, 1].map(|last| Arc::new(slots.take(address(last)).expect("a slot")));
    let _held = slow.admit(50, Duration::ZERO).await;
    slow.start_receiving();
    neighbour.admit(50, Duration::ZERO).await;
    assert!(!slow.is_evicted());
}

#[tokio::test]
async fn small_payloads_do_not_starve_a_large_one() {
    let slots = ConnectionSlots::new(10, 100);
    let [small, large] = [1, 2].map(|last| Arc::new(slots.take(address(last)).expect("a slot")));
    let earlier = small.admit(30, Duration::MAX).await;
    let mut waiting = pin!(large.admit(80, Duration::MAX));
    assert!(futures::poll!(&mut waiting).is_pending());
    let later: Vec<_> = (0..20).filter_map(|_| small.admit(5, Duration::MAX).now_or_never()).collect();
    assert_eq!(later.len(), 3, "they use only what the large one does not need");
    drop(earlier);
    drop((waiting.await, later));
    let counters = [&slots.held_bytes, &slots.reserved_bytes, &slots.overtaking_bytes];
    assert_eq!(counters.map(|bytes| bytes.load(Ordering::Relaxed)), [0; 3], "INV-LEAK");
}

#[tokio::test]
async fn a_flood_of_handshakes_does_not_delay_that_of_another_peer() {
    let slots = ConnectionSlots::new(1_000, usize::MAX);
    let finished = Arc::new(AtomicUsize::new(0));
    let start = |last| {
        let slot = slots.take(address(last)).expect("a slot");
        let finished = Arc::clone(&finished);
        let handshake = async move {
            tokio::task::yield_now().await;
            finished.fetch_add(1, Ordering::Relaxed)
        };
        tokio::spawn(async move { slot.in_turns(handshake).await })
    };
    let flood: Vec<_> = (0..100).map(|_| start(1)).collect();
    assert_eq!(start(2).await.expect("no panic"), 0);
    assert_eq!(futures::future::try_join_all(flood).await.expect("no panic").len(), 100);
}
