//! Blocks that a node's RDMA devices write into the memory of a GPU, for which the fake driver stands in.
//!
//! The software devices have no dma-buf. The ring is registered by its address, as with nvidia-peermem.

use std::process::Command;

use hearth_client::{
    BlockBuf, Chain, DeviceMemory, EngineBuf, GetOptions, GetResult, Gpu, GpuPath, GpuProbe, PageRun,
    PagedCache, ProcessCounters, PutBlock, PutOptions, PutResult, ScatterList, TransferMemory,
};
use hearth_fabric::{
    BlockStatus, Connection, ConnectionOptions, GetItem, PlantedBug, Transport, measure_rdma_writes,
};
use hearth_fake_cuda::FakeCuda;
use hearth_harness::blocks::blocks;
use hearth_proto::{Incarnation, Urgency};

use super::*;

/// vLLM's layouts name the dimensions of a cache from the outermost to the innermost: layers, blocks (pages), heads, tokens,
/// and the content of one head for one token.
const LAYOUTS: [&str; 6] = ["LBHNC", "LBNHC", "LHBNC", "BLHNC", "BLNHC", "BHLNC"];
const LAYERS: usize = 2;
const HEADS: usize = 2;
const TOKENS: usize = 16;
const CONTENT_BYTES: usize = 512;
const SEGMENT_PAGES: usize = BLOCK / (LAYERS * HEADS * TOKENS * CONTENT_BYTES);
/// Segments in the cache of each layout.
const SEGMENTS: usize = 4;
/// Page 0 belongs to no segment.
const PAGES: usize = SEGMENTS * SEGMENT_PAGES + 1;
const ALL_SEGMENTS: usize = LAYOUTS.len() * SEGMENTS;
const BUG_VARIABLE: &str = "HEARTH_TEST_PLANTED_BUG";

/// A cache on the GPU in one layout.
struct LayoutCache {
    layout: &'static str,
    memory: DeviceMemory,
}

impl LayoutCache {
    /// Returns the distance in bytes between two elements of a dimension.
    fn stride(&self, dimension: char) -> usize {
        let size = |name| [LAYERS, PAGES, HEADS, TOKENS, CONTENT_BYTES]["LBHNC".find(name).expect("known")];
        self.layout.chars().skip_while(|name| *name != dimension).skip(1).map(size).product()
    }

    /// The pages of consecutive segments take turns, from the last one down.
    fn pages(segment: usize) -> impl Iterator<Item = usize> {
        (0..SEGMENT_PAGES).map(move |page| PAGES - 1 - page * SEGMENTS - segment)
    }

    /// Returns where the heads and tokens of one page lie in the cache, in their order in a block.
    fn offsets(&self, page: usize) -> Vec<usize> {
        let of_layer = |layer| {
            let start = layer * self.stride('L') + page * self.stride('B');
            let at = |index| start + index / TOKENS * self.stride('H') + index % TOKENS * self.stride('N');
            (0..HEADS * TOKENS).map(at).collect::<BTreeSet<_>>()
        };
        (0..LAYERS).flat_map(of_layer).collect()
    }

    fn segments(&self) -> Vec<ScatterList> {
        let mut runs: Vec<PageRun> = Vec::new();
        for offset in self.offsets(0) {
            match runs.last_mut().filter(|run| run.offset + run.len == offset) {
                Some(run) => run.len += CONTENT_BYTES,
                None => {
                    let stride = self.stride('B');
                    runs.push(PageRun { allocation: 0, column: 0, offset, stride, len: CONTENT_BYTES });
                }
            }
        }
        let cache = PagedCache::new(vec![self.memory.clone()], runs, 1, Some(0)).expect("the runs are valid");
        let pages = |segment| Self::pages(segment).map(|page| page as u32).collect::<Vec<_>>();
        (0..SEGMENTS).map(|segment| cache.block(&pages(segment)).expect("the pages exist")).collect()
    }

    /// Returns the bytes of each segment by plain indexing.
    fn read_segments(&self) -> Vec<Vec<u8>> {
        let mut bytes = vec![0; self.memory.len()];
        self.memory.read(&mut bytes).expect("the GPU copies");
        let of_page = |page| self.offsets(page).into_iter().map(|at| &bytes[at..at + CONTENT_BYTES]);
        assert!(of_page(0).flatten().all(|byte| *byte == 0), "page 0 is not written");
        (0..SEGMENTS)
            .map(|segment| Self::pages(segment).flat_map(of_page).collect::<Vec<_>>().concat())
            .collect()
    }
}

/// A GPU with a cache in each layout, and its client with two RDMA devices.
struct GpuClient {
    gpu: Gpu,
    memory: TransferMemory,
    caches: Vec<LayoutCache>,
    segments: Vec<ScatterList>,
    client: Client,
    driver: FakeCuda,
}

impl GpuClient {
    async fn connect(cluster: &TestCluster) -> Self {
        let driver = FakeCuda::install();
        let (gpu, memory) = (Gpu::open(0, 16 << 20).expect("there is a GPU"), TransferMemory::default());
        memory.attach(&gpu);
        let allocate = || gpu.allocate(PAGES * BLOCK / SEGMENT_PAGES).expect("the GPU has free memory");
        let caches: Vec<_> = LAYOUTS.map(|layout| LayoutCache { layout, memory: allocate() }).into();
        let segments = caches.iter().flat_map(LayoutCache::segments).collect();
        let config = ClientConfig { memory: memory.clone(), ..client_config(cluster, &CLIENT_RAILS) };
        let client = Client::connect(config).await.expect("the node answers");
        Self { gpu, memory, caches, segments, client, driver }
    }

    /// Loads a chain into empty caches, and verifies the pages of the hits. Returns the tier of each hit.
    async fn load(&self, chain: &Chain, timeout: Duration) -> Vec<Tier> {
        for cache in &self.caches {
            cache.memory.write(&vec![0; cache.memory.len()]).expect("the GPU copies");
        }
        let pages: Vec<_> = (0..chain.len()).map(|index| self.pages_of(index)).collect();
        let (lookup, mut hits) = (self.client.lookup(chain, None).await, Vec::new());
        let record = |index, result| match result {
            GetResult::Hit(hit) => hits.push((index, hit.tier)),
            GetResult::Miss { reason, .. } => eprintln!("segment {index} is a miss: {reason:?}"),
        };
        let buffers = pages.iter().map(BlockBuf::of_engine).enumerate().collect();
        let options = GetOptions::with_timeout(timeout);
        self.client.get(&lookup, buffers, options, record).await.expect("a valid request");
        drop(pages);
        let found: Vec<_> = self.caches.iter().flat_map(LayoutCache::read_segments).collect();
        let stored = blocks(chain, BLOCK);
        for (index, _) in &hits {
            assert!(
                found[*index] == stored[*index].payload,
                "segment {index}, {}",
                LAYOUTS[index / SEGMENTS]
            );
        }
        hits.into_iter().map(|(_, tier)| tier).collect()
    }

    fn pages_of(&self, segment: usize) -> EngineBuf {
        EngineBuf::on_gpu(&self.gpu, self.segments[segment].clone()).expect("a segment fits the ring")
    }

    /// Loads a chain until both devices of the node write it into the ring. The driver replaces the kernel by plain
    /// copies, because emulated processors take long for its checked threads.
    async fn wait_for_both_rails(&self, chain: &Chain) {
        self.driver.use_native_kernel();
        let uses_both = async || {
            let before = NODE_PORTS.map(sent_bytes);
            self.load(chain, CALL_TIMEOUT).await;
            has_half_passed(NODE_PORTS, before, chain.len())
        };
        TestCluster::wait_until("both rails are used", STARTUP_TIMEOUT, uses_both).await.expect("RDMA works");
    }

    /// Opens a connection of its own through one rail.
    async fn open_rail(&self, address: &str, from: [u8; 4]) -> Connection {
        let options = ConnectionOptions { memory: self.memory.clone(), ..ConnectionOptions::default() };
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        Connection::rdma(address, Some(from.into()), options, deadline).await.expect("the node listens")
    }
}

lab! {
    async fn blocks_go_from_nvme_into_the_pages_of_every_layout() {
        let mut cluster = start_at(NODE_RAILS).await;
        let chains = [1, 2].map(|seed| chain(seed, ALL_SEGMENTS));
        for chain in &chains {
            put_all(&client(&cluster).await, chain, BLOCK, AckLevel::Durable).await.expect("stored");
        }
        restart(&mut cluster).await;
        let ours = GpuClient::connect(&cluster).await;
        ours.wait_for_both_rails(&chains[0]).await;

        // From here on, the driver runs the source of the kernel.
        FakeCuda::install();
        let direct_bytes = || ours.gpu.paths().loaded_bytes(GpuPath::GpuDirect);
        let node_registrations = async || metric(&cluster, 0, "hearth_rdma_registrations_total").await;
        let (counters, loaded, registered) = (ProcessCounters::read(), direct_bytes(), node_registrations().await);
        let sent = NODE_PORTS.map(sent_bytes);
        assert_eq!(ours.load(&chains[1], STARTUP_TIMEOUT).await, [Tier::Nvme; ALL_SEGMENTS]);
        assert_balanced(NODE_PORTS, sent);
        assert_eq!(direct_bytes() - loaded, (ALL_SEGMENTS * BLOCK) as u64);

        // The pages are saved under other keys.
        let staged = |list: &ScatterList| (list.clone(), ours.memory.staging_buf(BLOCK).expect("memory is free"));
        let (snapshots, mut saved) = (ours.gpu.snapshot(ours.segments.iter().map(staged).collect()), Vec::new());
        for (index, snapshot) in snapshots.expect("the GPU is there").into_iter().enumerate() {
            let (payload, crc32) = snapshot.into_payload().await.expect("the GPU copies");
            assert!(payload == blocks(&chains[1], BLOCK)[index].payload, "segment {index}");
            saved.push(PutBlock { crc32: Some(crc32), ..PutBlock::new(index, payload) });
        }
        let sent = CLIENT_PORTS.map(sent_bytes);
        let results = ours.client.put(&chain(3, ALL_SEGMENTS), &saved, PutOptions::default()).await.expect("valid");
        assert!(results.iter().all(|result| matches!(result, PutResult::Stored { .. })), "{results:?}");
        assert_balanced(CLIENT_PORTS, sent);
        assert_eq!(ProcessCounters::read(), counters, "the client has copied no byte, and registered nothing");
        assert_eq!(node_registrations().await, registered);
    }

    async fn faults_of_cables_and_nodes_never_give_wrong_pages() {
        let (mut cluster, chain) = (start_at(NODE_RAILS).await, chain(1, ALL_SEGMENTS));
        let ours = GpuClient::connect(&cluster).await;
        put_all(&ours.client, &chain, BLOCK, AckLevel::Durable).await.expect("stored");
        for fault in [["corrupt", "2%"], ["loss", "100%"]] {
            ours.wait_for_both_rails(&chain).await;
            let _cable = Cable::with_fault(&fault);
            ours.load(&chain, CALL_TIMEOUT).await;
        }
        ours.wait_for_both_rails(&chain).await;
        let (before, node) = (sent_bytes("vb"), &mut cluster.nodes[0]);
        let kill_during_a_write = async {
            while sent_bytes("vb") < before + BLOCK as u64 {
                tokio::task::yield_now().await;
            }
            node.kill().expect("the node was running");
        };
        let load_until_a_miss = async { while ours.load(&chain, CALL_TIMEOUT).await.len() == ALL_SEGMENTS {} };
        tokio::join!(load_until_a_miss, kill_during_a_write);
        restart(&mut cluster).await;
        ours.wait_for_both_rails(&chain).await;
    }

    async fn the_self_test_finds_the_path_and_a_disabled_one_is_replaced() {
        let cluster = start_at(NODE_RAILS).await;
        let ours = GpuClient::connect(&cluster).await;
        let [source, target] = [0, 1].map(|segment| ours.segments[segment].clone());
        let probe =
            GpuProbe { transport: TransportKind::Rdma, gpu: ours.gpu.clone(), source, target, timeout: CALL_TIMEOUT };
        for path in [GpuPath::GpuDirect, GpuPath::RdmaHost] {
            let found = ours.client.diagnostics().probe_gpu(&probe).await.expect("the node answers");
            assert_eq!(found.expect("the node has RDMA").expect("the block returns"), path);
            ours.gpu.paths().disable_gpudirect("a test");
        }
        let (chain, before) = (chain(1, ALL_SEGMENTS), ours.gpu.paths().loaded_bytes(GpuPath::GpuDirect));
        put_all(&ours.client, &chain, BLOCK, AckLevel::Host).await.expect("stored");
        ours.wait_for_both_rails(&chain).await;
        assert_eq!(ours.gpu.paths().loaded_bytes(GpuPath::GpuDirect), before);
        let bare = measure_rdma_writes("10.8.0.1:7404".parse().expect("an address"), BLOCK, 4).await;
        bare.expect("the limit of the benchmark can be measured");
    }

    // A get is given up while its block is on a slow cable. The next one waits in the ring for a paused GPU.
    async fn a_late_write_does_not_reach_the_slot_of_the_next_block() {
        if std::env::var_os(BUG_VARIABLE).is_some() {
            PlantedBug::SlotReusedBeforeConfirmation.switch_on();
        }
        let (cluster, chain) = (start_at(NODE_RAILS).await, chain(1, 2));
        put_all(&client(&cluster).await, &chain, BLOCK, AckLevel::Host).await.expect("stored");
        let ours = GpuClient::connect(&cluster).await;
        let (slow, fast) = (ours.open_rail(NODE, CLIENT).await, ours.open_rail("10.9.0.2:7403", CLIENT_RAILS[1]).await);
        let pages = [ours.pages_of(0), ours.pages_of(1)];
        let get = async |rail: &Connection, index: usize, timeout| {
            let items = vec![GetItem { key: chain.keys()[index], buffer: BlockBuf::of_engine(&pages[index]) }];
            let mut answers = rail.get(items, Incarnation(0), Urgency::Normal, Instant::now() + timeout);
            answers.next().await.expect("every block completes").result.map(drop)
        };
        assert_eq!(get(&slow, 0, CALL_TIMEOUT).await, Ok(()));
        let cable = Cable::with_fault_at(&["vb"], &["delay", "900ms"]);
        ours.driver.pause();
        assert_eq!(get(&slow, 0, Duration::from_millis(250)).await, Err(BlockStatus::DeadlineExceeded));
        let resume_after_the_late_write = async {
            // This answer follows the write, unless the delay has ended the connection.
            let _answer = slow.remove(super::chain(2, 1).keys().to_vec(), Instant::now() + CALL_TIMEOUT).await;
            ours.driver.resume();
        };
        let (next, ()) = tokio::join!(get(&fast, 1, CALL_TIMEOUT), resume_after_the_late_write);
        drop(cable);
        assert_eq!(next, Ok(()));
        let found = ours.caches[0].read_segments();
        assert!(found[1] == blocks(&chain, BLOCK)[1].payload);
    }

    // The kernel then finds other bytes in the slot, so the block is a miss.
    async fn a_slot_that_is_reused_too_early_is_found() {
        let is_found = || {
            let test = "gpu::a_late_write_does_not_reach_the_slot_of_the_next_block";
            let mut command = Command::new(std::env::current_exe().expect("a test has a file"));
            let output = command.args([test, "--exact", "--ignored"]).env(BUG_VARIABLE, "1").output();
            String::from_utf8_lossy(&output.expect("the test runs").stdout).contains("left: Err(Corrupt)")
        };
        // The next block must arrive before the late one, which a busy machine may prevent.
        assert!((0..4).any(|_| is_found()));
    }
}
