//! Node index, keyed by a property such as their name. Every node applies every admission, so an admission must not search
//! all nodes.

use std::collections::BTreeSet;
use std::hash::BuildHasher;

use hearth_proto::NodeId;
use rustc_hash::FxBuildHasher;

/// Nodes by the hash of a property.
#[derive(Debug, Default)]
pub(super) struct NodeIndex(BTreeSet<(u64, NodeId)>);

impl NodeIndex {
    pub(super) fn insert(&mut self, value: &[u8], node: NodeId) {
        self.0.insert((FxBuildHasher.hash_one(value), node));
    }

    /// Sets `text`, the indexed field of a node's record, to `new_text`, and moves the node in the index.
    pub(super) fn update(&mut self, text: &mut String, new_text: &str, node: NodeId) {
        if text == new_text {
            return;
        }
        self.0.remove(&(FxBuildHasher.hash_one(text.as_bytes()), node));
        self.insert(new_text.as_bytes(), node);
        new_text.clone_into(text);
    }

    /// The nodes that may have this value, ordered by id. The caller compares the values, because hashes can collide.
    pub(super) fn candidates(&self, value: &[u8]) -> impl Iterator<Item = NodeId> + use<'_> {
        let hash = FxBuildHasher.hash_one(value);
        self.0.range((hash, NodeId(0))..=(hash, NodeId(u64::MAX))).map(|(_, node)| *node)
    }
}
