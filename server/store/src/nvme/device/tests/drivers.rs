//! Tests of all drivers.

use std::fs::OpenOptions;

use super::*;

#[test]
fn concurrent_transfers_keep_their_bytes() {
    on_every_driver(|bench, _| {
        let writes: Vec<_> =
            (0..200_u8).map(|n| bench.write(u64::from(n) * 8_192, bench.block(8_000, n))).collect();
        for write in writes {
            write.wait().unwrap();
        }
        let reads: Vec<_> = (0..200_u64).map(|n| bench.read(n * 8_192, 8_000, soon())).collect();
        for (n, read) in reads.into_iter().enumerate() {
            let slot = read.wait().unwrap();
            assert!(slot.iter().all(|byte| *byte == n as u8), "record {n}");
            assert!(Footer::decode(slot.footer()).is_ok(), "record {n}");
        }
    });
}

#[test]
fn records_of_every_size_round_trip() {
    on_every_driver(|bench, _| {
        for (fill, len) in [(1, 1), (2, 3_968), (3, 65_536), (4, 1_000_000)] {
            bench.write(1 << 20, bench.block(len, fill)).wait().unwrap();
            let slot = bench.read_now(1 << 20, len).unwrap();
            assert!(slot.iter().all(|byte| *byte == fill), "{len} bytes");
        }
    });
}

#[test]
fn concurrent_submissions_are_not_lost() {
    on_every_driver(|bench, _| {
        std::thread::scope(|scope| {
            for thread in 0..4_u8 {
                scope.spawn(move || {
                    for round in 0..50_u8 {
                        let offset = (u64::from(thread) << 20) + u64::from(round % 16) * 8_192;
                        bench.write(offset, bench.block(8_000, thread ^ round)).wait().unwrap();
                        let slot = bench.read_now(offset, 8_000).unwrap();
                        assert!(slot.iter().all(|byte| *byte == thread ^ round), "{thread} {round}");
                    }
                });
            }
        });
    });
}

#[test]
fn completions_may_submit() {
    fn follow(
        device: &Arc<dyn Device>,
        block: &Arc<HostBlock>,
        left: u32,
        end: mpsc::Sender<io::Result<()>>,
    ) {
        let (for_next, next) = (Arc::clone(device), Arc::clone(block));
        let done = Box::new(move |result: io::Result<()>| match left {
            0 => drop(end.send(result)),
            _ => follow(&for_next, &next, left - 1, end),
        });
        device.submit(Request::Write { offset: 0, block: Arc::clone(block), done });
    }
    on_every_driver(|bench, _| {
        let (end, wait) = mpsc::channel();
        follow(&bench.device, &bench.block(100, 7), 100, end);
        wait.recv_timeout(TIMEOUT).unwrap().unwrap();
    });
}

#[test]
fn expired_reads_fail_at_once() {
    on_every_driver(|bench, _| {
        let late: Vec<_> = (0..300).map(|_| bench.read(0, 100, Instant::now())).collect();
        for read in late {
            assert_eq!(read.wait().unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
        bench.read_now(0, 100).unwrap();
    });
}

#[test]
fn a_read_beyond_the_end_fails() {
    on_every_driver(|bench, _| {
        for (offset, len) in [(FILE_BYTES, 100), (FILE_BYTES - 8_192, 16_000), (1 << 40, 100)] {
            let error = bench.read_now(offset, len).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof, "{len} bytes at {offset}");
        }
    });
}

#[test]
fn a_truncated_file_fails_only_reads_beyond_its_end() {
    on_every_driver(|bench, dir| {
        bench.write(0, bench.block(8_000, 1)).wait().unwrap();
        bench.write(2 << 20, bench.block(8_000, 2)).wait().unwrap();
        let other = OpenOptions::new().write(true).open(slab(dir)).unwrap();
        std::fs::remove_file(slab(dir)).unwrap();
        // In the middle of a sector, as truncated files usually are.
        other.set_len((2 << 20) + 5_000).unwrap();
        let error = bench.read_now(2 << 20, 8_000).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(bench.read_now(0, 8_000).unwrap()[..], [1; 8_000]);
        bench.write(2 << 20, bench.block(8_000, 3)).wait().unwrap();
        assert_eq!(bench.read_now(2 << 20, 8_000).unwrap()[..], [3; 8_000]);
    });
}

#[test]
fn abandoned_reads_release_their_slots() {
    on_every_driver(|bench, _| {
        for _ in 0..20 {
            let ends: Vec<_> = (0..50).map(|n| bench.read(n * 4_096, 100, soon())).collect();
            drop(ends);
            // The arena is too small if the slots of abandoned reads are not released.
            bench.read_now(0, 100).unwrap();
        }
    });
}

#[test]
fn stopping_completes_accepted_requests() {
    on_every_driver(|bench, _| {
        let writes: Vec<_> =
            (0..200_u8).map(|n| bench.write(u64::from(n) * 8_192, bench.block(8_000, n))).collect();
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    bench.device.stop();
                    assert_eq!(bench.used_bytes(), 0, "every call of stop waits for all transfers");
                });
            }
        });
        for write in writes {
            write.has_ended().expect("stopping completes accepted requests").unwrap();
        }
        let late = bench.write(0, bench.block(100, 1));
        assert_eq!(late.wait().unwrap_err().kind(), io::ErrorKind::NotConnected);
        assert_eq!(bench.read_now(0, 100).unwrap_err().kind(), io::ErrorKind::NotConnected);
        bench.device.stop();
    });
}

#[test]
fn an_idle_device_stops() {
    on_every_driver(|_, _| ());
}
