//! Reimplementations of vLLM's and SGLang's prefix hashes. The engine test suites compare them with the originals.
//!
//! *Source*: `hash_block_tokens` of vLLM 0.32 and 0.36; `get_storage_hash_str` of SGLang 1.0.

use std::convert::Infallible;

use hearth_proto::router::EngineAdapter;
use minicbor::Encoder;
use minicbor::encode::Error as EncodeError;
use ring::digest::{SHA256, digest};

/// The hash of all tokens up to the end of a block.
pub(super) type EngineHash = [u8; 32];

/// All request inputs that affect a prompt's hashes. For a prompt with an image, the hashes are correct up to the image, and
/// match no stored block from there on.
#[derive(Clone, Copy, Debug, Default)]
pub struct HashedPrompt<'a> {
    /// The token ids from the start of the prompt.
    pub tokens: &'a [u32],
    /// The request's `cache_salt`.
    pub salt: Option<&'a str>,
    /// The request's LoRA adapter.
    pub adapter: Option<&'a EngineAdapter>,
}

/// Returns vLLM's `sha256_cbor` hash for each complete block: the digest of `(parent, tokens, extra keys)` in canonical
/// CBOR. `root` is the parent of the first block. Each hash also covers the next `lookahead_tokens` tokens, which a
/// draft model reads ahead, so a block without them gets no hash.
pub(super) fn vllm_hashes(
    prompt: &HashedPrompt<'_>,
    root: EngineHash,
    block_tokens: usize,
    lookahead_tokens: usize,
) -> Vec<EngineHash> {
    let mut hashes: Vec<EngineHash> = Vec::new();
    let mut bytes = Vec::new();
    for tokens in prompt.tokens.windows(block_tokens + lookahead_tokens).step_by(block_tokens) {
        let (block, lookahead) = tokens.split_at(block_tokens);
        let salt = if hashes.is_empty() { prompt.salt } else { None };
        bytes.clear();
        let parent = hashes.last().unwrap_or(&root);
        encode_block(&mut Encoder::new(&mut bytes), parent, block, lookahead, prompt.adapter, salt)
            .expect("writing to a vector cannot fail");
        hashes.push(sha256(&bytes));
    }
    hashes
}

/// Encodes the tuple that vLLM hashes for one block.
fn encode_block(
    encoder: &mut Encoder<&mut Vec<u8>>,
    parent: &EngineHash,
    block: &[u32],
    lookahead: &[u32],
    adapter: Option<&EngineAdapter>,
    salt: Option<&str>,
) -> Result<(), EncodeError<Infallible>> {
    encoder.array(3)?.bytes(parent)?.array(block.len() as u64)?;
    for token in block {
        encoder.u32(*token)?;
    }

    // With a lookahead, the extra keys are `(usual extra keys, tokens...)`.
    if !lookahead.is_empty() {
        encoder.array(1 + lookahead.len() as u64)?;
    }
    match (adapter, salt) {
        (None, None) => encoder.null()?,
        (Some(_), None) | (None, Some(_)) => encoder.array(1)?,
        (Some(_), Some(_)) => encoder.array(2)?,
    };
    if let Some(adapter) = adapter {
        encoder.array(3)?.str("lora")?.str(&adapter.name)?.str(&adapter.path)?;
    }
    if let Some(salt) = salt {
        encoder.array(2)?.str("cache_salt")?.str(salt)?;
    }
    for token in lookahead {
        encoder.u32(*token)?;
    }
    Ok(())
}

/// Returns SGLang's hash for each complete page: the digest of the hash before it and of its tokens in little-endian
/// order. With a lookahead, which SGLang calls bigrams, each token is followed by the next one.
pub(super) fn sglang_hashes(
    prompt: &HashedPrompt<'_>,
    page_tokens: usize,
    lookahead_tokens: usize,
) -> Vec<EngineHash> {
    let root = prompt.salt.map(sglang_root);
    let mut hashes: Vec<EngineHash> = Vec::new();
    let mut bytes = Vec::new();
    for tokens in prompt.tokens.windows(page_tokens + lookahead_tokens).step_by(page_tokens) {
        bytes.clear();
        if let Some(parent) = hashes.last().or(root.as_ref()) {
            bytes.extend_from_slice(parent);
        }
        for token in tokens.windows(1 + lookahead_tokens).flatten() {
            bytes.extend_from_slice(&token.to_le_bytes());
        }
        hashes.push(sha256(&bytes));
    }
    hashes
}

/// Returns the hash that SGLang uses as the parent of a salted prompt's first page. In SGLang's encoding, the bytes `[0, 1]`
/// mean that the prompt has no extra key but has a salt.
fn sglang_root(salt: &str) -> EngineHash {
    let length = (salt.len() as u64).to_le_bytes();
    sha256(&[b"sglang-cache-namespace-v1", &[0, 1][..], &length, salt.as_bytes()].concat())
}

fn sha256(bytes: &[u8]) -> EngineHash {
    digest(&SHA256, bytes).as_ref().try_into().expect("a digest has 32 bytes")
}
