//! The keys under which an engine stores a prompt.

use std::ops::Range;

use hearth_proto::limits::{BLOCK_TOKENS_MAX, CHAIN_BLOCKS_MAX, PREFIX_HASH_BYTES_MAX, SEGMENT_PARTS_MAX};
use hearth_proto::router::{EngineLayout, HashFunction, KeySeries};
use hearth_proto::{BlockKey, LayoutId, PrefixHash};

use super::engine_hashes::{EngineHash, HashedPrompt, sglang_hashes, vllm_hashes};

/// Maximum series per layout. A model has only a few layer groups.
const SERIES_MAX: usize = 16;
/// Limit of the tokens that a draft model reads ahead.
const LOOKAHEAD_TOKENS_MAX: u32 = 16;
/// Maximum hashes per prompt, the same as for partition queries. Later tokens count as not stored.
const HASHES_MAX: usize = 65_536;
/// Bytes left in a prefix hash for a series' prefix and suffix, after the hash and the adapter id.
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

/// The keys under which an engine stores one prompt.
///
/// A block may be stored in several parts, and these are the keys of the first part. Nodes evict a segment's parts together,
/// and the lookup would otherwise grow with the number of GPUs.
#[derive(Debug)]
pub struct PromptKeys {
    layout: StoredLayout,
    hashes: Vec<EngineHash>,
    adapter_id: Vec<u8>,
    prompt_tokens: u32,
}

/// A prompt's blocks in one series, from which the keys for all their parts are derived.
#[derive(Debug)]
pub struct SeriesBlocks {
    /// The whole-block keys, in prompt order. Only the blocks' parts are stored.
    pub keys: Vec<BlockKey>,
    /// Whether the blocks are snapshots, of which an engine stores only a few.
    pub is_checkpoint: bool,
    parts: u16,
    stored_parts: u16,
}

/// The snapshots of one series for a prompt.
struct SnapshotSeries {
    /// Distance between snapshots.
    interval_tokens: u32,
    is_stored: Vec<bool>,
}

#[derive(Clone, Copy, Debug)]
enum EngineHashFunction {
    Vllm { root: EngineHash },
    Sglang,
}

/// Why a layout's keys cannot be computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// The engine hashes in a way that the router does not repeat. Only its events show its blocks.
    #[error("the hashes of the engine cannot be computed from tokens")]
    UnknownHashes,
    /// A field is out of range, which indicates a bug in the engine's adapter.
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

    /// Hashes a prompt, and returns its keys.
    pub fn keys(&self, prompt: &HashedPrompt<'_>) -> PromptKeys {
        let adapter_id = prompt.adapter.map(|adapter| adapter.id.to_vec()).unwrap_or_default();
        let prompt_tokens = u32::try_from(prompt.tokens.len()).unwrap_or(u32::MAX);
        PromptKeys { layout: self.clone(), hashes: self.hashes(prompt), adapter_id, prompt_tokens }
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

impl PromptKeys {
    /// Returns the keys of the prompt's complete segments.
    pub fn segments(&self) -> Vec<BlockKey> {
        self.in_series(&self.layout.series[0], 0..self.prompt_tokens)
    }

    /// Returns the hashes that the engine's KV events use for the prompt's `block_tokens`-token blocks. The result is empty
    /// if the engine has no hashes at these positions.
    ///
    /// *Source*: `maybe_convert_block_hash` of vLLM 0.32 and 0.36; `hash_str_to_int64` of SGLang 1.0.
    pub fn event_hashes(&self, block_tokens: u32) -> Vec<u64> {
        if block_tokens == 0 || !block_tokens.is_multiple_of(self.layout.hash_tokens) {
            return Vec::new();
        }
        let hashes_per_block = (block_tokens / self.layout.hash_tokens) as usize;
        let block_hashes = self.hashes.iter().skip(hashes_per_block - 1).step_by(hashes_per_block);
        let shorten = |hash: &EngineHash| {
            let bytes = match self.layout.function {
                EngineHashFunction::Vllm { .. } => hash.last_chunk(),
                EngineHashFunction::Sglang => hash.first_chunk(),
            };
            u64::from_be_bytes(*bytes.expect("a hash has 32 bytes"))
        };
        block_hashes.map(shorten).collect()
    }

    /// Returns how many leading prompt tokens an engine can load. `has_segment` indicates for each of the
    /// [`segments`](Self::segments) whether a node has it, and `look_up` returns the same for other keys.
    ///
    /// A load needs all complete segments before its end. It ends at a position where every series has a stored snapshot. If
    /// the model needs no snapshots, it can also end after a segment.
    pub fn loadable_tokens(&self, has_segment: &[bool], look_up: impl Fn(&[BlockKey]) -> Vec<bool>) -> u32 {
        let mut tokens_max = self.prompt_tokens;
        let mut snapshot_series = Vec::new();
        for (index, checked) in self.layout.series.iter().enumerate() {
            let series = &checked.series;
            if series.is_optional {
                continue;
            }
            let is_stored = match index {
                0 => has_segment.to_vec(),
                _ => look_up(&self.in_series(checked, 0..self.prompt_tokens)),
            };
            if series.is_checkpoint {
                snapshot_series.push(SnapshotSeries { interval_tokens: series.tokens, is_stored });
                continue;
            }
            // A load can end anywhere before the end of the first missing segment, because a snapshot includes the
            // tokens since the last complete segment.
            let stored_segments = is_stored.iter().take_while(|is_stored| **is_stored).count() as u32;
            let missing_segment_end = stored_segments.saturating_add(1).saturating_mul(series.tokens);
            tokens_max = tokens_max.min(missing_segment_end - 1);
        }

        let segments_end = tokens_max - tokens_max % self.layout.segment_tokens();
        // The last token is always computed, so a snapshot after it is useless.
        let tokens_max = tokens_max.min(self.prompt_tokens.saturating_sub(1));
        let Some(step_tokens) = snapshot_series.iter().map(|series| series.interval_tokens).max() else {
            return self.last_optional_snapshot(segments_end..tokens_max, look_up).unwrap_or(segments_end);
        };
        for steps in (1..=tokens_max / step_tokens).rev() {
            let tokens = steps * step_tokens;
            if snapshot_series.iter().all(|series| series.is_stored_after(tokens)) {
                return tokens;
            }
        }
        0
    }

    /// Returns the key of the snapshot that contains a load's last tokens, if the load ends within a segment.
    pub fn tail(&self, loadable_tokens: u32) -> Option<BlockKey> {
        if loadable_tokens.is_multiple_of(self.layout.segment_tokens()) {
            return None;
        }
        let checked = self.layout.series.iter().find(|checked| checked.series.is_checkpoint)?;
        self.in_series(checked, loadable_tokens - 1..loadable_tokens).pop()
    }

    /// Returns the blocks of all series whose last token is among `tokens`.
    pub fn ending_in(&self, tokens: &Range<u32>) -> Vec<SeriesBlocks> {
        self.layout.series.iter().map(|checked| self.blocks_in(checked, tokens.clone())).collect()
    }

    /// Returns the blocks of all series that have no token before `first_token`.
    pub fn beginning_from(&self, first_token: u32) -> Vec<SeriesBlocks> {
        let mut blocks = Vec::new();
        for checked in &self.layout.series {
            let start = first_token.checked_next_multiple_of(checked.series.tokens).unwrap_or(u32::MAX);
            blocks.push(self.blocks_in(checked, start..self.prompt_tokens));
        }
        blocks
    }

    /// Returns the blocks that a load of the first `tokens` tokens reads: the complete segments, and the snapshots at
    /// its end.
    pub fn loaded_for(&self, tokens: u32) -> Vec<SeriesBlocks> {
        let mut blocks = Vec::new();
        for checked in &self.layout.series {
            let start = if checked.series.is_checkpoint { tokens.saturating_sub(1) } else { 0 };
            blocks.push(self.blocks_in(checked, start..tokens));
        }
        blocks
    }

    /// Returns the end of the last stored optional snapshot whose last token is among `tokens`.
    fn last_optional_snapshot(
        &self,
        tokens: Range<u32>,
        look_up: impl Fn(&[BlockKey]) -> Vec<bool>,
    ) -> Option<u32> {
        let checked = self.layout.series.iter().find(|checked| checked.series.is_optional)?;
        let interval_tokens = checked.series.tokens;
        let skipped_keys = tokens.start / interval_tokens;
        let index = look_up(&self.in_series(checked, tokens)).iter().rposition(|is_stored| *is_stored)?;
        Some((skipped_keys + index as u32 + 1) * interval_tokens)
    }

    /// Returns the first-part keys for the blocks in a series whose last token is among `tokens`.
    fn in_series(&self, checked: &CheckedSeries, tokens: Range<u32>) -> Vec<BlockKey> {
        self.blocks_in(checked, tokens).first_parts()
    }

    /// Returns the blocks of a series whose last token is among `tokens`.
    fn blocks_in(&self, checked: &CheckedSeries, tokens: Range<u32>) -> SeriesBlocks {
        let series = &checked.series;
        let hashes_per_key = (series.tokens / self.layout.hash_tokens) as usize;
        let mut keys = Vec::new();
        for position in tokens.start / series.tokens..tokens.end / series.tokens {
            // A hash covers all tokens up to its end.
            let Some(last_hash) = self.hashes.get((position as usize + 1) * hashes_per_key - 1) else {
                break;
            };
            let bytes =
                [&series.key_prefix[..], &self.adapter_id, last_hash, &series.key_suffix[..]].concat();
            // No engine can have stored a block under an adapter's id that is too long.
            let Ok(prefix) = PrefixHash::new(&bytes) else { break };
            keys.push(BlockKey::derive(checked.layout, &prefix));
        }
        SeriesBlocks {
            keys,
            is_checkpoint: series.is_checkpoint,
            parts: series.parts as u16,
            stored_parts: series.stored_parts as u16,
        }
    }
}

impl SeriesBlocks {
    /// Returns the key of each block's first part, which shows whether the block is stored.
    pub fn first_parts(&self) -> Vec<BlockKey> {
        self.keys.iter().map(|key| key.part(0, self.parts)).collect()
    }

    /// Returns how many blocks fit in one call to a node, which is limited to [`CHAIN_BLOCKS_MAX`] stored parts.
    pub fn batch_len(&self) -> usize {
        CHAIN_BLOCKS_MAX / usize::from(self.stored_parts)
    }

    /// Returns the keys of all stored parts for a subset of [`keys`](Self::keys).
    pub fn parts_of(&self, keys: &[BlockKey]) -> Vec<BlockKey> {
        keys.iter().flat_map(|key| (0..self.stored_parts).map(|part| key.part(part, self.parts))).collect()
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

impl SnapshotSeries {
    /// Returns whether the snapshot after the first `tokens` tokens is stored. `tokens` must be at least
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
        let key_prefix = vec![u8::from(is_checkpoint)].into();
        KeySeries {
            layout_id,
            key_prefix,
            tokens,
            parts: 2,
            stored_parts: 2,
            is_checkpoint,
            ..KeySeries::default()
        }
    }

    fn description(series: Vec<KeySeries>) -> EngineLayout {
        let function = HashFunction::VllmSha256Cbor.into();
        let hashing = PrefixHashing { function, tokens: 4, lookahead_tokens: 0, root: vec![1; 32].into() };
        EngineLayout { block_tokens: 4, hashing: Some(hashing), series, ..EngineLayout::default() }
    }

    /// Returns the loadable tokens of a prompt. Each series has a text such as `"110"`, with a 1 for each stored key.
    fn loadable(layout: &StoredLayout, digits_by_series: &[&str], prompt_tokens: u32) -> u32 {
        let tokens: Vec<u32> = (0..prompt_tokens).collect();
        let keys = layout.keys(&HashedPrompt { tokens: &tokens, ..HashedPrompt::default() });
        let mut stored = Vec::new();
        for (series, digits) in layout.series.iter().zip(digits_by_series) {
            for (key, digit) in keys.in_series(series, 0..prompt_tokens).into_iter().zip(digits.chars()) {
                if digit == '1' {
                    stored.push(key);
                }
            }
        }
        let look_up = |keys: &[BlockKey]| keys.iter().map(|key| stored.contains(key)).collect::<Vec<_>>();
        keys.loadable_tokens(&look_up(&keys.segments()), look_up)
    }

    #[test]
    fn a_key_depends_on_the_tokens_before_it_the_salt_and_the_adapter() {
        let layout = StoredLayout::parse(&description(vec![series(8, false)])).unwrap();
        let tokens: Vec<u32> = (0..23).collect();
        let prompt = HashedPrompt { tokens: &tokens, ..HashedPrompt::default() };
        let keys = layout.keys(&prompt).segments();
        assert_eq!(keys.len(), 2);

        let mut edited = tokens.clone();
        edited[8] = 99;
        let edited = layout.keys(&HashedPrompt { tokens: &edited, ..prompt }).segments();
        assert!(edited[0] == keys[0] && edited[1] != keys[1]);
        let adapter = EngineAdapter { name: "a".into(), path: "/a".into(), id: vec![3; 16].into() };
        for other in
            [HashedPrompt { salt: Some("s"), ..prompt }, HashedPrompt { adapter: Some(&adapter), ..prompt }]
        {
            assert!(layout.keys(&other).segments().iter().all(|key| !keys.contains(key)));
        }
    }

    #[test]
    fn a_load_ends_at_the_first_missing_segment() {
        let layout = StoredLayout::parse(&description(vec![series(8, false)])).unwrap();
        for (segments, prompt_tokens, expected) in
            [("111", 24, 24), ("111", 31, 24), ("101", 31, 8), ("", 5, 0)]
        {
            assert_eq!(loadable(&layout, &[segments], prompt_tokens), expected, "{segments}");
        }
    }

    #[test]
    fn a_load_with_states_ends_at_the_last_snapshot_whose_segments_are_stored() {
        let layout = StoredLayout::parse(&description(vec![series(8, false), series(4, true)])).unwrap();
        for (segments, snapshots, expected) in [
            ("111", "000000", 0),
            ("111", "001010", 20),
            ("100", "001010", 12),
            ("111", "010001", 8),
            ("011", "100010", 4),
        ] {
            assert_eq!(loadable(&layout, &[segments, snapshots], 24), expected, "{snapshots}");
        }
    }

    #[test]
    fn an_optional_snapshot_extends_a_load_into_the_first_missing_segment() {
        let ends = KeySeries { is_optional: true, ..series(4, true) };
        let layout = StoredLayout::parse(&description(vec![series(16, false), ends])).unwrap();
        for (segments, snapshots, prompt_tokens, expected) in [
            ("11", "0000000000", 41, 32),
            ("11", "0000010011", 41, 40),
            ("11", "0000010011", 40, 36),
            ("10", "0000010011", 41, 24),
            ("01", "0000010011", 41, 0),
            ("11", "00000100", 32, 32),
            ("", "010", 15, 8),
        ] {
            let tokens = loadable(&layout, &[segments, snapshots], prompt_tokens);
            assert_eq!(tokens, expected, "{segments} {snapshots}");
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
