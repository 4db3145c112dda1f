//! Parameters for the router's placement cost function.

/// The parameters that the router uses to weigh a request's cost on each worker.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PlacementSettings {
    /// Largest bonus for the worker that served the session before.
    pub affinity_s: f64,
    /// Eviction cost as a percentage of the load and compute time, on a worker whose working set just fills its memory. The
    /// cost is proportional to the working set. It exceeds 100, because sessions that do not fit in memory together evict
    /// each other in every turn.
    pub eviction_percent: u32,
    /// Expected wait in a worker's queue, in seconds, above which the worker is overloaded.
    pub queue_max_s: f64,
    /// Expected memory use, in percent of the worker's memory, above which a worker is overloaded.
    /// It can exceed 100, because waiting for free memory is often faster than computing elsewhere, and because
    /// blocks that sequences share are counted for each of them.
    pub memory_percent: u32,
    /// The treatment of overloaded workers.
    pub when_full: WhenFull,
    /// Expected output tokens of a request that does not state them.
    pub output_tokens: u32,
}

/// How placement treats overloaded workers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WhenFull {
    /// Compare them by their cost, like all others.
    #[default]
    TakeBest,
    /// Exclude them. If all are overloaded, the request is refused, so that the caller can hold it back.
    Refuse,
}

impl Default for PlacementSettings {
    /// The percentages are results of simulations with traces (`hearth-bench router-simulation`).
    fn default() -> Self {
        Self {
            affinity_s: 0.5,
            eviction_percent: 400,
            queue_max_s: 60.0,
            memory_percent: 200,
            when_full: WhenFull::TakeBest,
            output_tokens: 256,
        }
    }
}
