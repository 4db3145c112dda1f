//! The keys under which an engine stores a prompt.

use hearth_proto::limits::{BLOCK_TOKENS_MAX, PREFIX_HASH_BYTES_MAX, SEGMENT_PARTS_MAX};
use hearth_proto::router::{EngineLayout, HashFunction, KeySeries};
use hearth_proto::{BlockKey, LayoutId, PrefixHash};

use super::engine_hashes::{EngineHash, HashedPrompt, sglang_hashes, vllm_hashes};

/// Limit of the series of a layout. A model has a few groups of layers.
const SERIES_MAX: usize = 16;
/// Limit of the tokens that a draft model reads ahead.
const LOOKAHEAD_TOKENS_MAX: u32 = 16;
/// Limit of the hashes of one prompt, as for the queries of a partition. Later tokens count as not stored.
const HASHES_MAX: usize = 65_536;
/// Bytes of a prefix hash that remain for the prefix and the suffix of a series, beside a hash and an adapter's id.
const AFFIX_BYTES_MAX: usize = PREFIX_HASH_BYTES_MAX - 32 - 16;

/// A layout whose keys can be computed from tokens.
#[derive(Clone, Debug)]
pub struct StoredLayout {
    function: EngineHashFunction,
    hash_tokens: u32,
    lookahead_tokens: u32,
    /// At least one. The first has the segments.
    series: Vec<CheckedSeries>,
}

/// A series of keys whose fields are within their ranges.
#[derive(Clone, Debug)]
struct CheckedSeries {
    layout: LayoutId,
    series: KeySeries,
}

/// The checkpoints of one series for a prompt.
struct Checkpoints<'a> {
    /// Distance between checkpoints.
    interval_tokens: u32,
    is_stored: &'a [bool],
}

#[derive(Clone, Copy, Debug)]
enum EngineHashFunction {
    Vllm { root: EngineHash },
    Sglang,
}

/// The reason why the keys of a layout cannot be computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// The engine hashes in a way that the router does not repeat. Only its events show its blocks.
    #[error("the hashes of the engine cannot be computed from tokens")]
    UnknownHashes,
    /// A field is out of range, which is a defect of the engine's adapter.
    #[error("the layout has an invalid {0}")]
    Invalid(&'static str),
}

impl StoredLayout {
    /// Checks the layout that an engine has registered, and returns it in the form from which keys are computed.
    ///
    /// # Errors
    /// [`LayoutError`].
    pub fn parse(layout: &EngineLayout) -> Result<Self, LayoutError> {
        let hashing = layout.hashing.as_ref().ok_or(LayoutError::UnknownHashes)?;
        let function = match hashing.function() {
            HashFunction::VllmSha256Cbor => EngineHashFunction::Vllm {
                root: hashing.root[..].try_into().map_err(|_| LayoutError::Invalid("root hash"))?,
            },
            HashFunction::SglangSha256 => EngineHashFunction::Sglang,
            HashFunction::Unspecified => return Err(LayoutError::UnknownHashes),
        };
        if !is_block_length(hashing.tokens) || !is_block_length(layout.block_tokens) {
            return Err(LayoutError::Invalid("number of tokens in a block"));
        }
        if hashing.lookahead_tokens > LOOKAHEAD_TOKENS_MAX {
            return Err(LayoutError::Invalid("lookahead"));
        }
        if !(1..=SERIES_MAX).contains(&layout.series.len()) {
            return Err(LayoutError::Invalid("number of series"));
        }

        let mut checked = Vec::new();
        for series in &layout.series {
            checked.push(CheckedSeries::new(series, hashing.tokens)?);
        }
        Ok(Self {
            function,
            hash_tokens: hashing.tokens,
            lookahead_tokens: hashing.lookahead_tokens,
            series: checked,
        })
    }

    /// Returns the number of tokens in a segment.
    pub fn segment_tokens(&self) -> u32 {
        self.series[0].series.tokens
    }

    /// Returns the keys under which an engine stores a prompt, with one list for each series. A series is one kind of
    /// stored block. The first series has the segments, and others may have checkpoints.
    ///
    /// A block may be stored in several parts, and only the key of the first part is returned. Nodes evict the parts of
    /// a segment together, and the lookup would otherwise grow with the number of GPUs.
    pub fn keys(&self, prompt: &HashedPrompt<'_>) -> Vec<Vec<BlockKey>> {
        let hashes = self.hashes(prompt);
        let adapter_id: &[u8] = match prompt.adapter {
            Some(adapter) => &adapter.id,
            None => &[],
        };

        let mut keys_by_series = Vec::new();
        for CheckedSeries { layout, series } in &self.series {
            let hashes_per_key = (series.tokens / self.hash_tokens) as usize;
            let mut keys = Vec::new();
            for segment_hashes in hashes.chunks_exact(hashes_per_key) {
                // The last hash covers all tokens up to the end of the segment.
                let last_hash = &segment_hashes[hashes_per_key - 1];
                let bytes = [&series.key_prefix[..], adapter_id, last_hash, &series.key_suffix[..]].concat();
                // No engine can have stored a block under an adapter's id that is too long.
                let Ok(prefix) = PrefixHash::new(&bytes) else { break };
                keys.push(BlockKey::derive(*layout, &prefix).part(0, series.parts as u16));
            }
            keys_by_series.push(keys);
        }
        keys_by_series
    }

    /// Returns how many tokens from the start of a prompt an engine can load. `is_stored` states for each of the
    /// [`keys`](Self::keys) whether a node has the block.
    ///
    /// A load needs all segments before its end. If the model has checkpoints, the load must also end at a position
    /// where the checkpoints of all series are stored.
    pub fn loadable_tokens(&self, is_stored: &[Vec<bool>], prompt_tokens: u32) -> u32 {
        let mut tokens_max = prompt_tokens;
        let mut checkpoint_series = Vec::new();
        for (CheckedSeries { series, .. }, is_stored) in self.series.iter().zip(is_stored) {
            if series.is_checkpoint {
                checkpoint_series.push(Checkpoints { interval_tokens: series.tokens, is_stored });
                continue;
            }
            // A load can end anywhere before the end of the first missing segment, because a checkpoint includes the
            // tokens since the last complete segment.
            let stored_segments = is_stored.iter().take_while(|is_stored| **is_stored).count() as u32;
            let missing_segment_end = stored_segments.saturating_add(1).saturating_mul(series.tokens);
            tokens_max = tokens_max.min(missing_segment_end - 1);
        }

        let Some(step_tokens) = checkpoint_series.iter().map(|series| series.interval_tokens).max() else {
            // Without checkpoints, only whole segments are loaded.
            return tokens_max - tokens_max % self.segment_tokens();
        };

        // The last token is always computed, so a state after it is useless.
        let tokens_max = tokens_max.min(prompt_tokens.saturating_sub(1));
        for steps in (1..=tokens_max / step_tokens).rev() {
            let tokens = steps * step_tokens;
            if checkpoint_series.iter().all(|series| series.is_stored_after(tokens)) {
                return tokens;
            }
        }
        0
    }

    /// Returns the engine's hashes of a prompt, at most [`HASHES_MAX`].
    fn hashes(&self, prompt: &HashedPrompt<'_>) -> Vec<EngineHash> {
        let hash_tokens = self.hash_tokens as usize;
        let lookahead_tokens = self.lookahead_tokens as usize;
        let tokens = &prompt.tokens[..prompt.tokens.len().min(HASHES_MAX * hash_tokens)];
        let prompt = HashedPrompt { tokens, ..*prompt };
        match self.function {
            EngineHashFunction::Vllm { root } => vllm_hashes(&prompt, root, hash_tokens, lookahead_tokens),
            EngineHashFunction::Sglang => sglang_hashes(&prompt, hash_tokens, lookahead_tokens),
        }
    }
}

impl CheckedSeries {
    /// Checks a series of a layout that has one hash for every `hash_tokens` tokens.
    fn new(series: &KeySeries, hash_tokens: u32) -> Result<Self, LayoutError> {
        let id = series.layout_id[..].try_into().map_err(|_| LayoutError::Invalid("layout id"))?;
        if !is_block_length(series.tokens) || !series.tokens.is_multiple_of(hash_tokens) {
            return Err(LayoutError::Invalid("number of tokens in a segment"));
        }
        if series.parts > u32::from(SEGMENT_PARTS_MAX) || !(1..=series.parts).contains(&series.stored_parts) {
            return Err(LayoutError::Invalid("number of parts"));
        }
        if series.key_prefix.len() + series.key_suffix.len() > AFFIX_BYTES_MAX {
            return Err(LayoutError::Invalid("prefix or suffix of its keys"));
        }
        Ok(Self { layout: LayoutId(id), series: series.clone() })
    }
}

impl Checkpoints<'_> {
    /// Returns whether the checkpoint after the first `tokens` tokens is stored. `tokens` must be at least
    /// `interval_tokens`.
    fn is_stored_after(&self, tokens: u32) -> bool {
        let index = (tokens / self.interval_tokens - 1) as usize;
        self.is_stored.get(index) == Some(&true)
    }
}

fn is_block_length(tokens: u32) -> bool {
    (1..=BLOCK_TOKENS_MAX).contains(&tokens)
}

#[cfg(test)]
mod tests {
    use hearth_proto::router::{EngineAdapter, PrefixHashing};

    use super::*;

    fn series(tokens: u32, is_checkpoint: bool) -> KeySeries {
        let layout_id = vec![7; 32].into();
        KeySeries { layout_id, tokens, parts: 2, stored_parts: 2, is_checkpoint, ..KeySeries::default() }
    }

    fn description(series: Vec<KeySeries>) -> EngineLayout {
        let function = HashFunction::VllmSha256Cbor.into();
        let hashing = PrefixHashing { function, tokens: 4, lookahead_tokens: 0, root: vec![1; 32].into() };
        EngineLayout { block_tokens: 4, hashing: Some(hashing), series, ..EngineLayout::default() }
    }

    /// Converts text such as `"110"`, with a digit for each key.
    fn found(series: &[&str]) -> Vec<Vec<bool>> {
        series.iter().map(|digits| digits.chars().map(|digit| digit == '1').collect()).collect()
    }

    #[test]
    fn a_key_depends_on_the_tokens_before_it_the_salt_and_the_adapter() {
        let layout = StoredLayout::parse(&description(vec![series(8, false)])).unwrap();
        let tokens: Vec<u32> = (0..23).collect();
        let prompt = HashedPrompt { tokens: &tokens, ..HashedPrompt::default() };
        let keys = layout.keys(&prompt).remove(0);
        assert_eq!(keys.len(), 2);

        let mut edited = tokens.clone();
        edited[8] = 99;
        let edited = layout.keys(&HashedPrompt { tokens: &edited, ..prompt }).remove(0);
        assert!(edited[0] == keys[0] && edited[1] != keys[1]);
        let adapter = EngineAdapter { name: "a".into(), path: "/a".into(), id: vec![3; 16].into() };
        for other in
            [HashedPrompt { salt: Some("s"), ..prompt }, HashedPrompt { adapter: Some(&adapter), ..prompt }]
        {
            assert!(layout.keys(&other)[0].iter().all(|key| !keys.contains(key)));
        }
    }

    #[test]
    fn a_load_ends_at_the_first_missing_segment() {
        let layout = StoredLayout::parse(&description(vec![series(8, false)])).unwrap();
        for (segments, prompt_tokens, expected) in
            [("111", 24, 24), ("111", 31, 24), ("101", 31, 8), ("", 5, 0)]
        {
            assert_eq!(layout.loadable_tokens(&found(&[segments]), prompt_tokens), expected, "{segments}");
        }
    }

    #[test]
    fn a_load_with_states_ends_at_the_last_checkpoint_whose_segments_are_stored() {
        let layout = StoredLayout::parse(&description(vec![series(8, false), series(4, true)])).unwrap();
        for (segments, checkpoints, expected) in [
            ("111", "000000", 0),
            ("111", "001010", 20),
            ("100", "001010", 12),
            ("111", "010001", 8),
            ("011", "100010", 4),
        ] {
            assert_eq!(
                layout.loadable_tokens(&found(&[segments, checkpoints]), 24),
                expected,
                "{checkpoints}"
            );
        }
    }

    #[test]
    fn layouts_that_would_divide_by_zero_or_overflow_are_refused() {
        let changes: [fn(&mut EngineLayout); 7] = [
            |layout| layout.block_tokens = 0,
            |layout| layout.hashing.as_mut().unwrap().tokens = 0,
            |layout| layout.hashing.as_mut().unwrap().root.clear(),
            |layout| layout.series.clear(),
            |layout| layout.series[0].tokens = 6,
            |layout| layout.series[0].parts = 1 << 16,
            |layout| layout.series[0].key_suffix = vec![0; 17].into(),
        ];
        for change in changes {
            let mut layout = description(vec![series(8, false)]);
            change(&mut layout);
            assert!(matches!(StoredLayout::parse(&layout), Err(LayoutError::Invalid(_))), "{layout:?}");
        }
        assert_eq!(StoredLayout::parse(&EngineLayout::default()).unwrap_err(), LayoutError::UnknownHashes);
    }
}
