//! A model's tokenizer, with a cache for prompt segments from earlier requests.
//!
//! Tokenizers split a text at their markers, such as `<|im_start|>`, before they do anything else. A prompt is therefore cut
//! into segments before markers, and only new segments are tokenized. A cut after a marker would change the tokens: some
//! markers absorb the spaces that follow, and SentencePiece adds a space to the start of a text.

use std::path::Path;
use std::sync::Arc;

use aho_corasick::{AhoCorasick, MatchKind};
use anyhow::Context;
use dynamo_renderer::dynamo_tokenizers::{HuggingFaceTokenizer, create_tokenizer_from_file, traits};
use serde::Deserialize;
use serde_json::Value;
use uuid::Uuid;

use crate::memory::{Provenance, SegmentCache};

/// Memory that a tokenizer needs per segment byte, in bytes.
pub const TOKENIZER_FACTOR: usize = 128;
/// A segment includes further markers until it has this length, so that a prompt needs few entries.
const SEGMENT_BYTES_MIN: usize = 256;
/// The tokenizer file in Hugging Face format.
const HUGGING_FACE_FILE: &str = "tokenizer.json";
/// Files with a tokenizer, in the order in which they are tried.
const FILES: [&str; 3] = [HUGGING_FACE_FILE, "tiktoken.model", "tokenizer.model"];

/// Prompt text in which only the new segments remain to be tokenized.
pub struct SplitPrompt {
    segments: Vec<Segment>,
}

enum Segment {
    Known(Arc<[u32]>),
    New { key: blake3::Hash, text: String },
}

/// Turns texts into tokens.
pub(super) struct CachedTokenizer {
    tokenizer: Arc<dyn traits::Tokenizer>,
    /// Finds all markers as the tokenizer does.
    finder: AhoCorasick,
    /// The markers, in the order of the finder's patterns.
    markers: Vec<Marker>,
    /// Separates its cached segments from those of other tokenizers.
    id: Uuid,
}

/// A string with a dedicated token.
///
/// *Source*: `AddedToken` in Hugging Face's tokenizers.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Marker {
    content: String,
    /// Whether it is searched only after the text has been normalised.
    normalized: bool,
    /// Whether it absorbs the spaces before it.
    lstrip: bool,
    /// Whether it counts only outside of words.
    single_word: bool,
}

impl SplitPrompt {
    /// Returns the length in bytes of each segment that has to be tokenized.
    pub fn new_segment_lengths(&self) -> impl Iterator<Item = usize> {
        self.segments.iter().filter_map(|segment| match segment {
            Segment::Known(_) => None,
            Segment::New { text, .. } => Some(text.len()),
        })
    }
}

impl CachedTokenizer {
    /// Reads the tokenizer from a model directory.
    pub(super) fn load(folder: &Path) -> anyhow::Result<Self> {
        let file = FILES.iter().map(|name| folder.join(name)).find(|path| path.exists());
        let file = file.with_context(|| format!("{} has no tokenizer.json", folder.display()))?;
        let tokenizer = read_tokenizer(&file, folder)
            .with_context(|| format!("cannot read the tokenizer in {}", file.display()))?;

        let markers = read_markers(folder);
        if !markers.iter().any(Marker::begins_segment) {
            tracing::warn!(folder = %folder.display(), "the tokenizer has no markers, so each prompt is tokenized as a whole");
        }
        let finder = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(markers.iter().map(|marker| &marker.content))?;
        Ok(Self { tokenizer, finder, markers, id: Uuid::new_v4() })
    }

    /// Cuts a text into segments, and takes the tokens for known segments from the `cache`.
    ///
    /// Texts with different `salt` values share no cached segments, because request timing would otherwise reveal other
    /// tenants' prompts (INV-TENANT).
    pub(super) fn look_up(&self, text: &str, salt: &str, cache: &SegmentCache) -> SplitPrompt {
        let scope = blake3::Hasher::new().update(self.id.as_bytes()).update(salt.as_bytes()).finalize();
        let mut segments = Vec::new();
        for segment in self.split(text) {
            let key = blake3::keyed_hash(scope.as_bytes(), segment.as_bytes());
            segments.push(match cache.get(&key) {
                Some(cached) => Segment::Known(cached.value),
                None => Segment::New { key, text: segment.to_owned() },
            });
        }
        SplitPrompt { segments }
    }

    /// Returns the tokens of a prompt, and adds its new segments to the `cache`.
    pub(super) fn encode(
        &self,
        prompt: SplitPrompt,
        cache: &SegmentCache,
        provenance: &Provenance,
    ) -> anyhow::Result<Arc<[u32]>> {
        let mut parts = Vec::new();
        for segment in prompt.segments {
            match segment {
                Segment::Known(tokens) => parts.push(tokens),
                Segment::New { key, text } => {
                    // Another request may have tokenized the segment while this one has waited.
                    if let Some(cached) = cache.get(&key) {
                        parts.push(cached.value);
                        continue;
                    }
                    let tokens = self.encode_segment(&text)?;
                    cache.insert(key, Arc::clone(&tokens), provenance);
                    parts.push(tokens);
                }
            }
        }
        Ok(parts.concat().into())
    }

    /// Returns the tokens that [`encode`](Self::encode) would, without a cache.
    pub(super) fn encode_uncached(&self, text: &str) -> anyhow::Result<Arc<[u32]>> {
        let parts = self.split(text).into_iter().map(|segment| self.encode_segment(segment));
        Ok(parts.collect::<anyhow::Result<Vec<_>>>()?.concat().into())
    }

    /// Tokenizes a segment without the cache.
    fn encode_segment(&self, segment: &str) -> anyhow::Result<Arc<[u32]>> {
        Ok(self.tokenizer.encode(segment)?.token_ids().into())
    }

    /// Cuts a text into segments that can be tokenized separately, each cut being before a special token such as
    /// `<|im_start|>`. Appending to the text changes only the last segment, so a growing prompt finds the others in the
    /// cache.
    fn split<'a>(&self, text: &'a str) -> Vec<&'a str> {
        let mut segments = Vec::new();
        let mut start = 0;
        for occurrence in self.finder.find_iter(text) {
            let end = occurrence.start();
            if end - start >= SEGMENT_BYTES_MIN && self.markers[occurrence.pattern()].begins_segment() {
                segments.push(&text[start..end]);
                start = end;
            }
        }
        segments.push(&text[start..]);
        segments
    }
}

impl Marker {
    /// Whether a text can be cut before this marker without changing its tokens.
    fn begins_segment(&self) -> bool {
        !self.lstrip && !self.single_word && self.content.starts_with(['<', '['])
    }
}

/// Reads one of the model's [`FILES`] in `folder`.
fn read_tokenizer(file: &Path, folder: &Path) -> anyhow::Result<Arc<dyn traits::Tokenizer>> {
    if !file.ends_with(HUGGING_FACE_FILE) {
        return create_tokenizer_from_file(file.to_str().context("the path is not valid text")?);
    }
    let mut tokenizer = tokenizers::Tokenizer::from_file(file).map_err(anyhow::Error::from_boxed)?;
    // Many files keep these two settings from the training. Engines ignore them.
    tokenizer.with_padding(None).with_truncation(None).map_err(anyhow::Error::from_boxed)?;
    Ok(Arc::new(HuggingFaceTokenizer::from_tokenizer_with_model_dir(tokenizer, folder)))
}

/// Reads the tokenizer's special tokens from a directory, as candidate split points. Tokens that the tokenizer matches only
/// after normalising the text are left out. The list is empty if the files cannot be read.
fn read_markers(folder: &Path) -> Vec<Marker> {
    let added_tokens = read_added_tokens(folder).unwrap_or_default();
    let markers = added_tokens.into_iter().filter_map(|token| serde_json::from_value::<Marker>(token).ok());
    markers.filter(|marker| !marker.normalized && !marker.content.is_empty()).collect()
}

/// Returns the added tokens from the tokenizer's file, or from its settings if the tokenizer has another format.
fn read_added_tokens(folder: &Path) -> Option<Vec<Value>> {
    if let Some(tokenizer) = read_optional_json(&folder.join(HUGGING_FACE_FILE)) {
        return tokenizer["added_tokens"].as_array().cloned();
    }
    let config = read_optional_json(&folder.join("tokenizer_config.json"))?;
    let tokens_by_id = config["added_tokens_decoder"].as_object()?;
    Some(tokens_by_id.values().cloned().collect())
}

/// Returns the content of a JSON file; `None` if the file is missing or invalid.
fn read_optional_json(path: &Path) -> Option<Value> {
    serde_json::from_str(&hearth_text::file::read(path).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use proptest::prelude::*;
    use serde_json::{Map, json};

    use super::*;
    use crate::memory::GatewayMemory;

    const MARKERS: [&str; 7] = ["<s>", "<right>", "<left>", "<word>", "<late>", "<s><s>", "a<s"];

    /// Returns a tokenizer like SentencePiece's, with every kind of marker.
    fn tokenizer() -> CachedTokenizer {
        let mut texts: Vec<String> = ('!'..='~').chain(['▁', '\n']).map(String::from).collect();
        let marker = |(index, content): (usize, &str)| {
            json!({
                "id": texts.len() + index, "content": content, "special": true, "rstrip": content == "<right>",
                "lstrip": content == "<left>", "single_word": content == "<word>", "normalized": content == "<late>",
            })
        };
        let markers: Vec<Value> = MARKERS.into_iter().enumerate().map(marker).collect();
        texts.extend(MARKERS.map(String::from));
        let vocabulary: Map<_, _> =
            texts.into_iter().enumerate().map(|(id, text)| (text, id.into())).collect();
        let file = json!({
            "added_tokens": markers, "model": { "type": "BPE", "vocab": vocabulary, "merges": [] },
            "pre_tokenizer": { "type": "Metaspace", "replacement": "▁", "prepend_scheme": "first", "split": false },
        });
        let folder = tempfile::tempdir().expect("a temporary folder");
        std::fs::write(folder.path().join(FILES[0]), file.to_string()).expect("the file is written");
        CachedTokenizer::load(folder.path()).expect("a valid tokenizer")
    }

    #[test]
    fn segments_have_the_tokens_of_the_whole_text() {
        let cached = tokenizer();
        let cache = GatewayMemory::default().segments;
        let provenance = Provenance::new(Instant::now());
        let long = "b".repeat(SEGMENT_BYTES_MIN);
        let pieces: Vec<String> =
            MARKERS.into_iter().chain([" ", "\n", "a", &long]).map(String::from).collect();
        proptest!(|(pieces in prop::collection::vec(prop::sample::select(pieces), 0..40))| {
            let text = pieces.concat();
            let whole = cached.tokenizer.encode(&text).expect("tokens");
            let tokens = cached.encode(cached.look_up(&text, "", &cache), &cache, &provenance);
            prop_assert_eq!(&*tokens.expect("tokens"), whole.token_ids());
        });
    }

    #[test]
    fn a_turn_adds_only_its_own_segment_unless_the_salt_or_the_tokenizer_differs() {
        let [first, second] = [tokenizer(), tokenizer()];
        let cache = GatewayMemory::default().segments;
        let turn = |number| format!("<s>{number}{}", "b".repeat(SEGMENT_BYTES_MIN));
        for (tokenizer, turns, salt, new_count) in [
            (&first, 10, "one", 10),
            (&first, 11, "one", 1),
            (&first, 11, "two", 11),
            (&second, 11, "one", 11),
        ] {
            let prompt = tokenizer.look_up(&(0..turns).map(turn).collect::<String>(), salt, &cache);
            assert_eq!(prompt.new_segment_lengths().count(), new_count);
            tokenizer.encode(prompt, &cache, &Provenance::new(Instant::now())).expect("tokens");
        }
    }
}
