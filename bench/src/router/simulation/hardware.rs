//! Parameters of the simulated hardware.

use hearth_router::placement::{DecodeSpeed, PrefillCurve, PrefillWork, RangeError};

/// A worker with its connections and memory. All workers of a fleet are equal.
///
/// The defaults represent a dense model with eight billion parameters and an 8-bit KV cache on a GPU with 80 GB: the cache
/// takes 64 KiB per token, and 54 GB are available beside the weights. Prefills take a third to a half longer than the
/// router's prior, as on real hardware, and the time of each step varies by about a tenth.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Hardware {
    /// The terms of a prefill's time, in seconds: a fixed part, a part for each new token, and a part for each pair of
    /// tokens in attention.
    pub(super) prefill_s: [f64; 3],
    /// Standard deviation of the logarithm of a step's time. The noise is limited to two standard deviations.
    pub(super) noise: f64,
    /// The terms of a decoding step's time, in seconds: a fixed part, a part for each sequence, and a part for each
    /// cached token that is read.
    pub(super) decode_s: [f64; 3],
    /// Maximum number of prompt tokens in one step.
    pub(super) chunk_tokens: u32,
    /// Maximum number of sequences that are loaded, computed or decoded at the same time.
    pub(super) sequences_max: usize,
    /// KV cache size per token.
    pub(super) token_bytes: u64,
    /// Capacity of the GPU memory in tokens.
    pub(super) gpu_tokens: u64,
    /// Capacity of the host memory in tokens; 0 if it is not used.
    pub(super) host_tokens: u64,
    /// The link from host memory to the GPU.
    pub(super) host_link: LinkParameters,
    /// Capacity of the shared store in tokens per worker; 0 without a store.
    pub(super) store_tokens: u64,
    /// The link from the store to one worker.
    pub(super) store_link: LinkParameters,
    /// Total bandwidth of the store, in bytes per second and worker.
    pub(super) store_bytes_per_second: f64,
    /// Urgent requests overtake others that arrived up to this many seconds earlier.
    pub(super) urgent_ahead_s: f64,
    /// Seconds for which the blocks of urgent requests are evicted last.
    pub(super) retained_s: f64,
}

/// The speed of an idle link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct LinkParameters {
    pub(super) latency_s: f64,
    pub(super) bytes_per_second: f64,
}

impl Default for Hardware {
    fn default() -> Self {
        Self {
            prefill_s: [8e-3, 5.2e-5, 1.9e-9],
            noise: 0.1,
            decode_s: [9e-3, 1e-4, 2.4e-8],
            chunk_tokens: 2_048,
            sequences_max: 64,
            token_bytes: 64 << 10,
            gpu_tokens: 832_000,
            host_tokens: 2_000_000,
            host_link: LinkParameters { latency_s: 2e-4, bytes_per_second: 40e9 },
            store_tokens: 40_000_000,
            store_link: LinkParameters { latency_s: 2e-3, bytes_per_second: 12.5e9 },
            store_bytes_per_second: 12.5e9,
            urgent_ahead_s: 30.0,
            retained_s: 600.0,
        }
    }
}

impl Hardware {
    /// Returns the model that gives the time of a prefill on this hardware, without noise.
    pub(super) fn prefill(&self) -> Result<PrefillCurve, RangeError> {
        let [base_s, token_s, pair_s] = self.prefill_s;
        PrefillCurve::new(base_s, token_s, pair_s)
    }

    /// Returns the model that gives the time of a decoding step on this hardware.
    pub(super) fn decode(&self) -> Result<DecodeSpeed, RangeError> {
        let [fixed_s, sequence_s, token_s] = self.decode_s;
        DecodeSpeed::new(fixed_s, sequence_s, token_s)
    }

    /// Returns the minimum time of a prefill, with the most favourable noise.
    pub(super) fn least_prefill_s(&self, work: PrefillWork) -> f64 {
        let [base_s, token_s, pair_s] = self.prefill_s;
        let without_noise_s = base_s + token_s * work.tokens() as f64 + pair_s * work.pairs();
        let smallest_noise = (-2.0 * self.noise).exp();
        without_noise_s * smallest_noise
    }

    /// Returns all parameters for the report.
    pub(super) fn to_json(self) -> serde_json::Value {
        serde_json::json!({
            "prefill_s_each_and_per_token_and_pair": self.prefill_s,
            "router_prior_s_each_and_per_token_and_pair": PrefillCurve::PRIOR.coefficients(),
            "noise_of_a_step_log_deviation": self.noise,
            "decode_s_per_token_and_sequence_and_cached_token": self.decode_s,
            "chunk_tokens": self.chunk_tokens,
            "sequences_max": self.sequences_max,
            "cache_bytes_per_token": self.token_bytes,
            "gpu_tokens": self.gpu_tokens,
            "host_tokens": self.host_tokens,
            "host_latency_s_and_bytes_per_s": [self.host_link.latency_s, self.host_link.bytes_per_second],
            "store_tokens_per_worker": self.store_tokens,
            "store_latency_s_and_bytes_per_s_to_a_worker":
                [self.store_link.latency_s, self.store_link.bytes_per_second],
            "store_bytes_per_s_per_worker_all_together": self.store_bytes_per_second,
            "urgent_ahead_s": self.urgent_ahead_s,
            "retained_s": self.retained_s,
        })
    }
}
