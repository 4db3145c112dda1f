//! Leases of a client that stalls, at both ends.

use std::time::Duration;

use hearth_proto::limits::SECTOR_BYTES;

use super::*;
use crate::buffer::BlockBuf;
use crate::shm::mapping::Mapping;
use crate::shm::{LeaseReturns, LeasedBytes};

/// An arena of which two pages may be leased.
fn arena() -> Arc<Mapping> {
    let len = 2 * LEASED_ARENA_DIVISOR * SECTOR_BYTES;
    let (memory, _memfd) =
        Mapping::create("test-arena", len, rustix::fs::SealFlags::SEAL).expect("there is memory");
    Arc::new(memory)
}

/// A page of the arena that is not reused while this exists.
struct Lease {
    arena: Arc<Mapping>,
    page: usize,
}

impl AsRef<[u8]> for Lease {
    fn as_ref(&self) -> &[u8] {
        self.arena.bytes(self.page * SECTOR_BYTES, SECTOR_BYTES).expect("the arena has the page")
    }
}

#[test]
fn leases_of_a_stalled_client_expire() {
    let arena = arena();
    let start = arena.bytes(0, arena.len()).expect("the range is the whole arena").as_ptr().addr();
    let addresses = start..start + arena.len();
    let mut leases = ClientLeases::new(LeasedMemory::Arena { addresses, quota: Arc::default() });
    let begun = Instant::now();
    let at = |ms| begun + Duration::from_millis(ms);
    let grant = |leases: &mut ClientLeases<Lease>, page, expires_at| {
        let granted = leases.grant(Lease { arena: Arc::clone(&arena), page }, expires_at).ok()?;
        Some((granted.lease_id, granted.offset))
    };
    let held_count = || Arc::strong_count(&arena) - 1;

    let (late, offset) = grant(&mut leases, 5, at(20)).expect("no page is leased");
    assert_eq!(offset, 5 * SECTOR_BYTES as u64);
    let (early, _) = grant(&mut leases, 1, at(10)).expect("two pages may be leased");
    assert_eq!(grant(&mut leases, 2, at(30)), None, "and no more");
    leases.expire_overdue(at(9));
    assert_eq!((leases.next_expiry(), held_count()), (Some(at(10)), 2));
    leases.expire_overdue(at(10));
    assert_eq!((leases.next_expiry(), held_count()), (Some(at(20)), 1));

    // Returning an expired lease does not end a later lease on the same page.
    let (next, _) = grant(&mut leases, 1, at(30)).expect("only one page is leased");
    leases.release(&[early]);
    assert_eq!(held_count(), 2);
    leases.release(&[late]);
    assert_eq!((leases.next_expiry(), held_count()), (Some(at(30)), 1));
    leases.expire_overdue(at(1_000));
    assert_eq!((leases.next_expiry(), held_count()), (None, 0));
    leases.release(&[next]);
}

#[test]
fn reads_after_the_end_of_a_lease_are_invalid() {
    let arena = arena();
    let returns = Arc::new(LeaseReturns::new(|| true));
    let now = Instant::now();
    for (expires_at, is_valid) in [(now + Duration::from_secs(3_600), true), (now, false)] {
        let leased =
            || LeasedBytes::new(&arena, 0, SECTOR_BYTES, expires_at, 1, &returns).expect("the page exists");
        assert_eq!(leased().is_current(), is_valid);
        let (mut copy, mut in_place) = (BlockBuf::with_capacity(SECTOR_BYTES), BlockBuf::in_place());
        assert_eq!(leased().deliver(&mut copy).is_some(), is_valid);
        assert_eq!(leased().deliver(&mut in_place).is_some(), is_valid);
        assert_eq!(in_place.is_current(), is_valid);
    }
}
