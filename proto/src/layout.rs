//! Layouts: the properties that decide whether engines can use each other's blocks.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use crate::hex;
use crate::ids::IdError;

/// Length of the model tag, which prefixes each of the model's layout ids.
const MODEL_TAG_BYTES: usize = 4;
/// Length of the layout tag: the start of the layout id, including the model tag.
const LAYOUT_TAG_BYTES: usize = 8;
/// Marks the id of a layout that has a purge epoch.
const EPOCH_MARKER: [u8; 8] = *b"in epoch";
/// The place of [`EPOCH_MARKER`] in such an id.
const EPOCH_MARKER_BYTES: Range<usize> = 8..16;

/// A short hash of [`Layout::model`], which is part of every key.
pub type ModelTag = [u8; MODEL_TAG_BYTES];

/// Digest of a [`Layout`] in canonical form. Equal digests mean interchangeable blocks.
///
/// *Shapes*: the first four bytes depend only on the model.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LayoutId(pub [u8; 32]);

impl LayoutId {
    /// Returns the layout tag, which is the start of the layout id. Each block key in this layout contains the tag
    /// ([`BlockKey::tag`](crate::BlockKey::tag)).
    pub fn tag(&self) -> &[u8] {
        &self.0[..LAYOUT_TAG_BYTES]
    }

    /// Returns this layout's id in a purge epoch. Nodes neither store nor serve its blocks once a purge has given the model a
    /// higher epoch (INV-REVOKE).
    ///
    /// *Shapes*: the model tag, `epoch` in big-endian order, an 8-byte marker, and 16 bytes of the digest.
    #[must_use]
    pub fn in_epoch(mut self, epoch: u32) -> Self {
        self.0[MODEL_TAG_BYTES..LAYOUT_TAG_BYTES].copy_from_slice(&epoch.to_be_bytes());
        self.0[EPOCH_MARKER_BYTES].copy_from_slice(&EPOCH_MARKER);
        self
    }

    /// Whether this id was returned by [`Self::in_epoch`].
    pub fn has_epoch(&self) -> bool {
        self.0[EPOCH_MARKER_BYTES] == EPOCH_MARKER
    }

    /// Returns a model's tag: a short hash of its name, which prefixes all its layout tags.
    pub fn model_tag(model: &str) -> ModelTag {
        let digest = blake3::derive_key("hearth.v1 model", model.as_bytes());
        *digest.first_chunk().expect("a digest has 32 bytes")
    }
}

impl fmt::Display for LayoutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for LayoutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0[..8]))
    }
}

impl FromStr for LayoutId {
    type Err = IdError;

    fn from_str(text: &str) -> Result<Self, IdError> {
        hex::decode_array(text)
            .map(Self)
            .ok_or_else(|| IdError::new("a layout id", "64 hexadecimal digits", text))
    }
}

/// Properties of an engine's KV cache. Two engines can exchange blocks only if all of them are equal.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Layout {
    /// Name of the model, as configured in the engine.
    pub model: String,
    /// Revision of the weights; empty if the engine has none.
    pub revision: String,
    /// Element type of the cache, such as `bf16` or `fp8_e4m3`.
    pub dtype: String,
    /// Tokens in one block.
    pub block_tokens: u32,
    /// This worker's tensor-parallel rank, and the rank count.
    pub tensor_parallel: (u32, u32),
    /// This worker's pipeline-parallel rank, and the rank count.
    pub pipeline_parallel: (u32, u32),
    /// Shape of a block's bytes, outermost first, such as layers, K and V, tokens, heads, head size.
    pub shape: Vec<u64>,
    /// Memory order of a page, such as `page_first` or `layer_first`.
    pub page_order: String,
}

impl Layout {
    /// Returns the layout of an engine with one worker, whose weights have no revision and whose pages have the order
    /// `page_first`.
    pub fn new(model: &str, dtype: &str, block_tokens: u32, shape: &[u64]) -> Self {
        Self {
            model: model.to_owned(),
            revision: String::new(),
            dtype: dtype.to_owned(),
            block_tokens,
            tensor_parallel: (0, 1),
            pipeline_parallel: (0, 1),
            shape: shape.to_vec(),
            page_order: "page_first".to_owned(),
        }
    }

    /// Returns the layout id: the model tag, followed by the rest of a digest over all fields.
    pub fn id(&self) -> LayoutId {
        let mut hasher = blake3::Hasher::new_derive_key("hearth.v1 layout");
        // Each text and list is preceded by its length, so that different layouts never hash the same bytes.
        for text in [&self.model, &self.revision, &self.dtype, &self.page_order] {
            hasher.update(&(text.len() as u64).to_le_bytes());
            hasher.update(text.as_bytes());
        }

        let (tensor_rank, tensor_rank_count) = self.tensor_parallel;
        let (pipeline_rank, pipeline_rank_count) = self.pipeline_parallel;
        for number in [self.block_tokens, tensor_rank, tensor_rank_count, pipeline_rank, pipeline_rank_count]
        {
            hasher.update(&number.to_le_bytes());
        }

        hasher.update(&(self.shape.len() as u64).to_le_bytes());
        for extent in &self.shape {
            hasher.update(&extent.to_le_bytes());
        }

        let mut id = *hasher.finalize().as_bytes();
        // Each block key contains the start of this id, so a store can find all of a model's blocks by their keys.
        id[..MODEL_TAG_BYTES].copy_from_slice(&LayoutId::model_tag(&self.model));
        LayoutId(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BlockKey, PrefixHash};

    fn layout() -> Layout {
        Layout {
            model: "m".into(),
            revision: String::new(),
            dtype: "bf16".into(),
            block_tokens: 64,
            tensor_parallel: (0, 1),
            pipeline_parallel: (0, 1),
            shape: vec![32, 2, 64, 8, 128],
            page_order: "page_first".into(),
        }
    }

    #[test]
    fn layout_ids_are_stable_across_versions() {
        let golden = "4885be8d3b8f7231eaedd04aa4aebf5fb36fa3901f21754022797eb4053bcc46";
        assert_eq!(layout().id().to_string(), golden);
    }

    #[test]
    fn only_the_keys_of_a_layout_in_an_epoch_have_one() {
        let id = layout().id();
        // Some of these digests have the two bytes of the marker by chance.
        for number in 0..200_000_u64 {
            let prefix = PrefixHash::new(&number.to_le_bytes()).unwrap();
            assert_eq!(BlockKey::derive(id, &prefix).model_and_epoch(), None);
        }

        let key = BlockKey::derive(id.in_epoch(7), &PrefixHash::new(&[0; 8]).unwrap());
        assert_eq!(key.model_and_epoch(), Some((LayoutId::model_tag("m"), 7)));
        assert_eq!(key.part(1, 8).model_and_epoch(), key.model_and_epoch());
    }

    #[test]
    fn every_layout_field_changes_the_id() {
        let base = layout();
        let changed: Vec<Layout> = vec![
            Layout { model: "n".into(), ..base.clone() },
            Layout { revision: "1".into(), ..base.clone() },
            Layout { dtype: "fp8".into(), ..base.clone() },
            Layout { block_tokens: 32, ..base.clone() },
            Layout { tensor_parallel: (1, 2), ..base.clone() },
            Layout { pipeline_parallel: (1, 2), ..base.clone() },
            Layout { shape: vec![32, 2, 64, 8, 64], ..base.clone() },
            Layout { page_order: "layer_first".into(), ..base.clone() },
            Layout { model: String::new(), revision: "m".into(), ..base.clone() },
        ];
        for other in changed {
            assert_ne!(other.id(), base.id(), "{other:?}");
        }
    }
}
