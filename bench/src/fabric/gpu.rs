//! Transfers between pinned memory of the host and a GPU, compared with a single copy of the same size.

use std::ops::Range;

use anyhow::Context;
use hearth_fabric::{DeviceMemory, Gpu, GpuError, ScatterList, StagingBuf};
use hearth_proto::BlockKey;
use hearth_workload::{Figure, Goal, content};

use crate::measure::{Stopwatch, percentile};

/// Bytes that are copied in one round: a multiple of every block size.
const ROUND_BYTES: usize = 40 << 20;
const SIZES: [usize; 4] = [64 << 10, 256 << 10, 1 << 20, 2_560 << 10];
/// Size of the block whose layers are not contiguous, and its number of layers.
const LAYERED_BYTES: usize = 2_560 << 10;
const LAYERS: usize = 64;
/// Goal for blocks, as a share of the rate of a single copy.
const GOAL: f64 = 0.9;

#[derive(Clone, Copy)]
enum CopyDirection {
    ToGpu,
    FromGpu,
}

/// Buffers in the memory of the host, and their locations in the memory of the GPU.
struct GpuBuffers {
    host_buffers: Vec<StagingBuf>,
    places: Vec<ScatterList>,
}

/// Measures the first GPU. Without a GPU, the only figure has the reason.
pub(super) async fn measure(rounds: usize) -> anyhow::Result<(Vec<Figure>, u64)> {
    let gpu = match Gpu::open(0) {
        Ok(gpu) => gpu,
        Err(why) => {
            let absent =
                Figure::new("gpu, all transfers", "GB/s", None).with_absent_peer("GPU", &why.to_string());
            return Ok((vec![absent], 0));
        }
    };
    let (mut figures, mut wrong) = (Vec::new(), 0);
    // Blocks are separated by gaps of their own size, because the blocks of an engine are not contiguous.
    let memory = gpu.allocate(2 * ROUND_BYTES)?;
    for len in SIZES {
        let parts = (0..ROUND_BYTES / len).map(|index| 2 * index * len..(2 * index + 1) * len);
        let blocks = GpuBuffers::new(
            &gpu,
            parts.map(|part| contiguous_places(&memory, part)).collect::<Result<_, _>>()?,
        )?;
        let whole = GpuBuffers::new(&gpu, vec![contiguous_places(&memory, 0..ROUND_BYTES)?])?;
        let mut sides = [blocks, whole];
        for (direction, name) in
            [(CopyDirection::ToGpu, "to the GPU"), (CopyDirection::FromGpu, "from the GPU")]
        {
            let [ours, peer] = compare(&gpu, &mut sides, direction, rounds, &mut wrong).await?;
            let name = format!("gpu, blocks {name}, {} KiB", len >> 10);
            let figure = Figure::new(name, "GB/s", ours).with_peer("one copy", peer);
            figures.push(figure.with_goal(Goal::RatioAtLeast(GOAL)));
        }
    }
    figures.extend(measure_layers(&gpu, &memory, rounds, &mut wrong).await?);
    Ok((figures, wrong))
}

/// Compares one kernel launch for all layers of a block with one copy for each layer.
async fn measure_layers(
    gpu: &Gpu,
    memory: &DeviceMemory,
    rounds: usize,
    wrong: &mut u64,
) -> anyhow::Result<Vec<Figure>> {
    let len = LAYERED_BYTES / LAYERS;
    let layers: Vec<DeviceMemory> = (0..ROUND_BYTES / len)
        .map(|index| memory.slice(2 * index * len..(2 * index + 1) * len))
        .collect::<Result<_, _>>()?;
    let blocks =
        layers.chunks(LAYERS).map(|layers| ScatterList::new(layers.to_vec())).collect::<Result<_, _>>()?;
    let pieces = layers.into_iter().map(|layer| ScatterList::new(vec![layer])).collect::<Result<_, _>>()?;
    let mut sides = [GpuBuffers::new(gpu, blocks)?, GpuBuffers::new(gpu, pieces)?];
    let mut figures = Vec::new();
    for (direction, name) in
        [(CopyDirection::ToGpu, "to 64 layers"), (CopyDirection::FromGpu, "from 64 layers")]
    {
        let [ours, peer] = compare(gpu, &mut sides, direction, rounds, wrong).await?;
        let name = format!("gpu, blocks {name} by one launch, {} KiB", LAYERED_BYTES >> 10);
        figures.push(Figure::new(name, "GB/s", ours).with_peer("64 copies", peer));
    }
    Ok(figures)
}

/// Returns the GB/s of both sides, which take turns.
async fn compare(
    gpu: &Gpu,
    sides: &mut [GpuBuffers; 2],
    direction: CopyDirection,
    rounds: usize,
    wrong: &mut u64,
) -> anyhow::Result<[f64; 2]> {
    let mut rates = [Vec::new(), Vec::new()];
    // The first round pins memory and compiles the GPU code.
    for round in 0..=rounds * 3 {
        for (side, rates) in sides.iter_mut().zip(&mut rates) {
            let rate = side.copy(gpu, direction).await?;
            rates.extend((round > 0).then_some(rate));
        }
    }
    for side in sides {
        *wrong += side.count_wrong(gpu).await?;
    }
    Ok(rates.map(|rates| percentile(&rates, 0.5).unwrap_or(f64::NAN)))
}

/// Returns a different key for each buffer, so that all have different contents.
fn key(index: usize) -> BlockKey {
    let mut key = [0x6b; 32];
    key[..8].copy_from_slice(&(index as u64).to_le_bytes());
    BlockKey(key)
}

fn contiguous_places(memory: &DeviceMemory, part: Range<usize>) -> Result<ScatterList, GpuError> {
    ScatterList::new(vec![memory.slice(part)?])
}

impl GpuBuffers {
    fn new(gpu: &Gpu, places: Vec<ScatterList>) -> anyhow::Result<Self> {
        let host_buffer =
            |places: &ScatterList| gpu.staging_buf(places.len()).context("not enough pinned memory");
        Ok(Self { host_buffers: places.iter().map(host_buffer).collect::<anyhow::Result<_>>()?, places })
    }

    /// Copies all buffers once. Returns GB/s.
    async fn copy(&mut self, gpu: &Gpu, direction: CopyDirection) -> Result<f64, GpuError> {
        let blocks: Vec<_> = self.host_buffers.drain(..).zip(self.places.iter().cloned()).collect();
        let bytes: usize = self.places.iter().map(ScatterList::len).sum();
        let clock = Stopwatch::start();
        self.host_buffers = match direction {
            CopyDirection::ToGpu => gpu.write(blocks).await?,
            CopyDirection::FromGpu => gpu.read(blocks).await?,
        };
        Ok(clock.stop(bytes as u64).gb_per_s())
    }

    /// Copies all buffers to the GPU and back. Returns how many have wrong bytes.
    async fn count_wrong(&mut self, gpu: &Gpu) -> Result<u64, GpuError> {
        for (index, host_buffer) in self.host_buffers.iter_mut().enumerate() {
            content::fill(&key(index), host_buffer.as_mut());
        }
        self.copy(gpu, CopyDirection::ToGpu).await?;
        self.host_buffers.iter_mut().for_each(|host_buffer| host_buffer.as_mut().fill(0));
        self.copy(gpu, CopyDirection::FromGpu).await?;
        let is_wrong = |(index, host_buffer): &(usize, &StagingBuf)| {
            content::verify(&key(*index), host_buffer.as_ref().len(), host_buffer.as_ref()).is_err()
        };
        Ok(self.host_buffers.iter().enumerate().filter(is_wrong).count() as u64)
    }
}
