use super::*;
use crate::report::{CheckError, ReplayReport};
use crate::sessions::agents::{AgentParams, generate};
use crate::sessions::{BlockTree, ChainTip, IdScope, WorkloadSlice};
use bytes::Bytes;
use hearth_proto::Tier;
use std::collections::{HashMap, HashSet};

/// The blocks of all nodes of one test.
#[derive(Default)]
struct SharedBlocks {
    blocks: Mutex<HashMap<BlockKey, Bytes>>,
    gets: AtomicU64,
}

/// The fault of a test node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    /// Flips one bit of every 50th block.
    FlipBit,
    /// Delivers every 50th block one byte short.
    TruncateBlock,
    /// Loses every 50th block between lookup and get.
    LoseBlock,
    /// Loses every 50th block between lookup and get, and reports that its bytes were corrupt.
    ReportCorrupt,
    /// Fails every call.
    FailCalls,
    /// Never answers a get.
    HangGets,
    /// Returns a block that was not requested, and one block twice.
    ReportUnrequested,
    /// Reports more cached blocks than were looked up.
    OverstatePrefix,
    /// Refuses every put, as a full store does.
    RefusePuts,
}

struct TestNode {
    held: Arc<SharedBlocks>,
    fault: Fault,
}

impl BlockStore for TestNode {
    /// The chain that was looked up. The test checks that the get receives it.
    type Locations = Vec<BlockKey>;

    async fn lookup(
        &self,
        chain: &[BlockKey],
        _deadline: Duration,
    ) -> Result<HeldPrefix<Vec<BlockKey>>, StoreErrorKind> {
        assert!(chain.len() <= CHAIN_BLOCKS_MAX);
        if self.fault == Fault::FailCalls {
            return Err(StoreErrorKind::Unreachable);
        }
        if self.fault == Fault::OverstatePrefix {
            return Ok(HeldPrefix { blocks: chain.len() + 1, locations: chain.to_vec() });
        }
        let blocks = self.held.blocks.lock();
        let held = chain.iter().take_while(|key| blocks.contains_key(*key)).count();
        Ok(HeldPrefix { blocks: held, locations: chain.to_vec() })
    }

    async fn get(
        &self,
        locations: &Vec<BlockKey>,
        range: std::ops::Range<usize>,
        blocks: &[BlockKey],
        _deadline: Duration,
        sink: &mut (dyn FnMut(ReadBlock<'_>) + Send),
    ) -> Result<(), StoreErrorKind> {
        assert!(blocks.len() <= CHAIN_BLOCKS_MAX);
        assert_eq!(&locations[range], blocks);
        // In reverse, because a store may return blocks in any order.
        for (index, key) in blocks.iter().enumerate().rev() {
            let number = self.held.gets.fetch_add(1, Ordering::Relaxed);
            let is_affected = number % 50 == 49;
            let stored = self.held.blocks.lock().get(key).cloned();
            let mut bytes = stored.map(|bytes| bytes.to_vec());
            match (self.fault, &mut bytes) {
                (Fault::FlipBit, Some(bytes)) if is_affected => {
                    let at = (number as usize * 31) % bytes.len();
                    bytes[at] ^= 1;
                }
                (Fault::TruncateBlock, Some(bytes)) if is_affected => drop(bytes.pop()),
                (Fault::LoseBlock | Fault::ReportCorrupt, bytes) if is_affected => *bytes = None,
                (Fault::HangGets, _) => std::future::pending().await,
                _ => {}
            }
            let block = |index| ReadBlock {
                index,
                bytes: bytes.as_deref(),
                failure: (self.fault == Fault::ReportCorrupt && bytes.is_none())
                    .then_some(StoreErrorKind::Corrupt),
                tier: Some(if index % 2 == 0 { Tier::Host } else { Tier::Nvme }),
                latency: Duration::from_micros(5),
            };
            sink(block(index));
            if self.fault == Fault::ReportUnrequested {
                sink(block(index));
                sink(block(blocks.len()));
            }
        }
        Ok(())
    }

    async fn put(
        &self,
        blocks: &[PutBlock],
        _deadline: Duration,
        sink: &mut (dyn FnMut(WrittenBlock) + Send),
    ) -> Result<(), StoreErrorKind> {
        assert!(blocks.len() <= CHAIN_BLOCKS_MAX);
        assert!(blocks.windows(2).all(|pair| pair[1].parent == Some(pair[0].key)));
        // Lets other sessions run.
        tokio::task::yield_now().await;
        if self.fault == Fault::FailCalls {
            return Err(StoreErrorKind::Overloaded);
        }
        for (index, block) in blocks.iter().enumerate() {
            assert_eq!(block.parent.is_none(), block.depth == 0);
            let outcome = if self.fault == Fault::RefusePuts {
                PutOutcome::Refused
            } else {
                match self.held.blocks.lock().insert(block.key, block.bytes.clone()) {
                    Some(_) => PutOutcome::Exists,
                    None => PutOutcome::Stored,
                }
            };
            sink(WrittenBlock { index, outcome, latency: Duration::from_micros(9) });
        }
        Ok(())
    }
}

fn settings(concurrency: usize) -> ReplaySettings {
    ReplaySettings {
        block_bytes: 100,
        layout: LayoutId([3; 32]),
        concurrency,
        speed: None,
        deadline: Duration::from_secs(30),
        time_limit: None,
    }
}

async fn replay_on(workload: Workload, fault: Fault, nodes: usize, settings: ReplaySettings) -> ReplayReport {
    let held = Arc::new(SharedBlocks::default());
    let nodes = (0..nodes).map(|_| Arc::new(TestNode { held: held.clone(), fault })).collect();
    let workload = Arc::new(workload);
    let outcome = replay(workload.clone(), nodes, settings, &mut Progress::silent()).await;
    ReplayReport::new(&workload, &settings, &outcome)
}

/// Sessions that share no block; turn `t` of each appends `growth` blocks to the turn before it.
fn disjoint(sessions: u64, turns: usize, growth: u64) -> Workload {
    let mut tree = BlockTree::new();
    let session = |number: u64, tree: &mut BlockTree| {
        let scope = IdScope::new(&[&number.to_le_bytes()]);
        let mut tip = ChainTip::ROOT;
        let requests = (0..turns)
            .map(|turn| {
                for id in 0..growth {
                    tip = tree.push(tip, &scope, turn as u64 * growth + id).unwrap();
                }
                Request {
                    at: Duration::from_secs(turn as u64),
                    think_time: None,
                    prompt: tip,
                    output: tip,
                    input_tokens: tree.depth(tip) as u64 * 64,
                    output_tokens: 0,
                    ranges: Box::new([]),
                }
            })
            .collect();
        Session { start: None, requests }
    };
    let sessions = (0..sessions).map(|number| session(number, &mut tree)).collect();
    Workload { name: "disjoint".into(), block_tokens: 64, tree, sessions }
}

fn agents(requests: usize) -> Workload {
    let slice = WorkloadSlice { requests: Some(requests), ..WorkloadSlice::default() };
    generate(&AgentParams::default(), 4, 11).unwrap().slice(slice)
}

fn errors(report: &ReplayReport) -> HashMap<&'static str, u64> {
    report.total.errors.iter().map(|error| (error.kind, error.count)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lossless_store_hits_as_often_as_an_infinite_cache() {
    // The hit rate equals the bound only if each session runs in order and workers reuse each other's blocks.
    let report = replay_on(disjoint(9, 12, 7), Fault::None, 3, settings(4)).await;
    assert_eq!((report.total.hit_blocks, report.total.bound_blocks), (9 * 7 * 66, 9 * 7 * 66));
    assert_eq!(report.total.requests, 9 * 12);
    assert_eq!(report.workers.iter().map(|worker| worker.counts.requests).collect::<Vec<_>>(), [36, 36, 36]);
    assert_eq!(report.total.blocks_written, 9 * 12 * 7);
    assert_eq!(report.total.bytes_read, report.total.hit_blocks * 100);
    assert_eq!((report.total.wrong_blocks, report.total.errors.len(), report.total.lost_blocks), (0, 0, 0));
    assert_eq!(report.check(), Ok(()));
}

#[tokio::test]
async fn sequential_sessions_hit_as_often_as_an_infinite_cache() {
    let workload = agents(80);
    let output_blocks: HashSet<ChainTip> = workload
        .sessions
        .iter()
        .flat_map(|session| &session.requests)
        .flat_map(|request| {
            let mut chain = vec![];
            workload.tree.chain_into(request.output, &mut chain);
            chain
        })
        .collect();
    let different = output_blocks.len() as u64;
    let report = replay_on(workload, Fault::None, 2, settings(1)).await;
    assert_eq!(report.total.hit_blocks, report.total.bound_blocks);
    assert_eq!(report.total.raced_blocks, 0, "a single session cannot race");
    assert_eq!(report.total.blocks_written, different, "each block is written once");
    assert!(report.hit_rate_percent > 80.0, "{}", report.hit_rate_percent);
    assert!(report.total.hit_tokens <= report.total.input_tokens);
    let tiers: Vec<_> = report.total.bytes_by_tier.iter().map(|tier| tier.tier).collect();
    assert_eq!(tiers, ["host", "nvme"]);
}

#[tokio::test]
async fn raced_blocks_and_lost_blocks_are_counted_separately() {
    // All sessions share their setup and start at the same time. They run in one thread and switch only
    // during a put, so a lossless store misses exactly the blocks that another session is computing.
    let params = AgentParams { versions: 1, ..AgentParams::default() };
    let workload = generate(&params, 6, 2)
        .unwrap()
        .slice(WorkloadSlice { requests: Some(40), ..WorkloadSlice::default() });
    let total = replay_on(workload, Fault::None, 2, settings(6)).await.total;
    assert!(total.raced_blocks > 0);
    assert_eq!(total.bound_blocks - total.hit_blocks, total.raced_blocks);
    let lossy = replay_on(disjoint(2, 20, 10), Fault::LoseBlock, 1, settings(2)).await.total;
    assert_eq!(lossy.raced_blocks, 0, "sessions that share nothing cannot race");
}

#[tokio::test]
async fn chains_longer_than_one_call_are_split() {
    let report = replay_on(disjoint(1, 3, 5_000), Fault::None, 2, settings(1)).await;
    assert_eq!(report.total.hit_blocks, 15_000);
    assert_eq!(report.total.blocks, 30_000);
}

#[tokio::test]
async fn wrong_bytes_are_counted_and_reported_with_block_and_offset() {
    for fault in [Fault::FlipBit, Fault::TruncateBlock] {
        let report = replay_on(disjoint(2, 20, 10), fault, 1, settings(1)).await;
        assert!(report.total.wrong_blocks > 10, "{}", report.total.wrong_blocks);
        assert_eq!(report.check(), Err(CheckError::WrongBytes { blocks: report.total.wrong_blocks }));
        assert_eq!(report.to_bench_report("replay").wrong, report.total.wrong_blocks);
        let example = &report.wrong_examples[0];
        assert!(example.starts_with("block ") && example.contains("should be"), "{example}");
        assert!(report.table().contains("WRONG BYTES"));
        assert_eq!(report.total.requests, 40, "the replay continues");
        assert!(report.total.hit_blocks < report.total.bound_blocks, "a wrong block is not a hit");
    }
}

#[tokio::test]
async fn lost_blocks_count_as_misses_and_are_put_again() {
    let report = replay_on(disjoint(2, 20, 10), Fault::LoseBlock, 1, settings(1)).await;
    assert!(report.total.lost_blocks > 10);
    assert_eq!((report.total.wrong_blocks, report.total.errors.len()), (0, 0));
    assert!(report.total.hit_blocks < report.total.bound_blocks);
    assert!(report.total.blocks_existing > 0);
    match report.check() {
        Err(CheckError::HitRate { reason, .. }) => {
            let lost = format!("{} found but not returned", report.total.lost_blocks);
            assert!(reason.contains(&lost) && reason.contains("no failure"), "{reason}");
        }
        other => panic!("blocks were lost: {other:?}"),
    }
    assert_eq!(report.check_no_failures(), Ok(()), "a lost block alone is a miss, not a failure");
}

#[tokio::test]
async fn the_reported_reason_for_a_lost_block_is_counted() {
    let report = replay_on(disjoint(2, 20, 10), Fault::ReportCorrupt, 1, settings(1)).await;
    assert_eq!(errors(&report), HashMap::from([("corrupt", report.total.lost_blocks)]));
    assert_eq!(
        report.total.wrong_blocks, 0,
        "the store detected the damage, so no wrong byte reached the engine"
    );
    assert_eq!(report.check_served(), Ok(()));
    let reason = format!("{} corrupt", report.total.lost_blocks);
    assert_eq!(report.check_no_failures(), Err(CheckError::Failures { reason }));
}

#[tokio::test]
async fn failed_calls_count_as_misses_and_the_replay_continues() {
    let report = replay_on(disjoint(3, 4, 10), Fault::FailCalls, 2, settings(2)).await;
    assert_eq!((report.total.requests, report.total.hit_blocks), (12, 0));
    assert_eq!(errors(&report), HashMap::from([("unreachable", 12), ("overloaded", 12)]));
    match report.check_no_failures() {
        Err(CheckError::NothingRead { bound_blocks, reason }) => {
            assert_eq!(bound_blocks, report.total.bound_blocks);
            assert!(reason.contains("12 unreachable") && reason.contains("12 overloaded"), "{reason}");
        }
        other => panic!("nothing was read: {other:?}"),
    }
}

#[tokio::test]
async fn a_call_without_answer_ends_at_its_deadline() {
    let settings = ReplaySettings { deadline: Duration::from_millis(10), ..settings(2) };
    let report = replay_on(disjoint(2, 2, 4), Fault::HangGets, 1, settings).await;
    assert_eq!((report.total.requests, report.total.hit_blocks), (4, 0));
    assert_eq!(errors(&report), HashMap::from([("overdue", 2)]));
    assert_eq!(report.total.lost_blocks, 8);
}

#[tokio::test]
async fn contract_violations_of_a_store_are_counted() {
    let report = replay_on(disjoint(1, 2, 4), Fault::ReportUnrequested, 1, settings(1)).await;
    assert_eq!(errors(&report), HashMap::from([("contract", 8)]));
    assert_eq!((report.total.hit_blocks, report.total.blocks_read), (4, 4), "nothing is counted twice");
    let report = replay_on(disjoint(1, 2, 4), Fault::OverstatePrefix, 1, settings(1)).await;
    assert_eq!(errors(&report), HashMap::from([("contract", 2)]));
}

#[tokio::test]
async fn refused_blocks_do_not_count_as_written() {
    let report = replay_on(disjoint(1, 2, 4), Fault::RefusePuts, 1, settings(1)).await;
    assert_eq!((report.total.blocks_refused, report.total.blocks_written), (12, 0));
    assert_eq!(report.read_write_bytes, None);
}

#[tokio::test]
async fn with_a_speed_requests_keep_their_scaled_pauses() {
    // Requests a second apart, sent 20 times as fast: the last one is due after 150 ms.
    let settings = ReplaySettings { speed: Some(20.0), ..settings(2) };
    let report = replay_on(disjoint(2, 4, 3), Fault::None, 1, settings).await;
    assert!(report.elapsed_s >= 0.15, "{}", report.elapsed_s);
    assert_eq!(report.total.hit_blocks, report.total.bound_blocks);
}

#[tokio::test]
async fn a_time_limit_truncates_the_replay() {
    // The first request of each session is due immediately, the others after more than an hour.
    let limited =
        ReplaySettings { speed: Some(1e-4), time_limit: Some(Duration::from_secs(2)), ..settings(2) };
    let report = replay_on(disjoint(2, 4, 3), Fault::None, 1, limited).await;
    assert!(report.truncated);
    assert_eq!(report.total.requests, 2);
    assert!(report.table().contains("time limit"));
}

#[tokio::test]
async fn worker_counts_add_up_and_the_report_can_be_drawn() {
    let report = replay_on(agents(40), Fault::None, 2, settings(2)).await;
    let counts = |of: fn(&crate::report::ReplayCounts) -> u64| -> u64 {
        report.workers.iter().map(|worker| of(&worker.counts)).sum()
    };
    assert_eq!(counts(|counts| counts.bytes_read), report.total.bytes_read);
    assert_eq!(counts(|counts| counts.bound_blocks), report.total.bound_blocks);
    assert_eq!(report.series.iter().map(|point| point.requests).sum::<u64>(), 40);
    assert_eq!(report.latency.get_block.count, report.total.blocks_read);
    assert_eq!(report.latency.lookup.count, 40);
    assert!((report.latency.get_block.p50_ms.unwrap() - 0.005).abs() < 1e-4);
    let svg = report.to_svg();
    for wanted in ["infinite cache", "GB/s", "hit rate, %", "milliseconds", "get, block", "</svg>"] {
        assert!(svg.contains(wanted), "the plot lacks {wanted:?}");
    }
    assert!(!svg.contains("NaN") && !svg.contains("inf "), "a coordinate is not a number");
    let json = serde_json::to_value(report.to_bench_report("replay")).unwrap();
    assert_eq!(json["wrong"], 0);
    assert_eq!(json["figures"][0]["peer_name"], "infinite cache");
    assert_eq!(json["detail"]["total"]["requests"], 40);
}

#[tokio::test]
async fn run_writes_the_report_and_the_plot() {
    #[derive(clap::Parser)]
    struct Cli {
        #[command(flatten)]
        replay: crate::ReplayArgs,
    }
    let folder = tempfile::tempdir().unwrap();
    let [json, plot] = ["r.json", "r.svg"].map(|name| folder.path().join(name));
    let arguments = ["replay", "--agents", "1", "--requests", "5", "--block-bytes", "64", "--json"];
    let cli: Cli = clap::Parser::parse_from(arguments.map(Into::into).into_iter().chain([
        json.clone(),
        "--plot".into(),
        plot.clone(),
    ]));
    let node = || Arc::new(TestNode { held: Arc::default(), fault: Fault::None });
    let report = crate::run(&cli.replay, vec![node()], Progress::silent()).await.unwrap();
    assert_eq!(report.total.requests, 5);
    let written: serde_json::Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    assert_eq!(written["detail"]["total"]["requests"], 5);
    assert!(std::fs::read_to_string(plot).unwrap().starts_with("<svg"));

    assert!(matches!(
        crate::run(&cli.replay, Vec::<Arc<TestNode>>::new(), Progress::silent()).await,
        Err(crate::RunError::NoStore)
    ));
    let nothing = crate::ReplayArgs { skip: 1_000, ..cli.replay };
    assert!(matches!(
        crate::run(&nothing, vec![node()], Progress::silent()).await,
        Err(crate::RunError::Empty)
    ));
}
