//! Tree of prefix blocks. A path from the root is a chain, and chains with a common prefix share its nodes.

use hearth_proto::{BlockKey, Classified, ErrorKind, LayoutId, PrefixHash};

/// The last block of a chain, which identifies the chain. [`ChainTip::ROOT`] is the empty chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChainTip(u32);

impl ChainTip {
    /// The empty chain.
    pub const ROOT: Self = Self(0);

    /// Returns the position of the block in tables that have one element per block, such as [`BlockTree::keys`].
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

/// Scope in which a trace's or a generator's block ids are unique: a session, a shared prompt prefix, or a whole trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct IdScope([u8; 32]);

impl IdScope {
    /// Creates the scope whose name is the list `parts`. Two different lists never name the same scope.
    pub fn new(parts: &[&[u8]]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("hearth replay scope");
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
        Self(*hasher.finalize().as_bytes())
    }
}

/// The workload has more blocks than a tree can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the workload has more than {} different blocks; replay a part of it (--sessions)", u32::MAX)]
pub struct TreeFull;

impl Classified for TreeFull {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

/// All blocks of a workload, each with a chained hash of the whole prefix.
#[derive(Clone, Debug)]
pub struct BlockTree {
    /// The root, and then the blocks, indexed by [`ChainTip::index`].
    nodes: Vec<TreeNode>,
}

#[derive(Clone, Copy, Debug)]
struct TreeNode {
    parent: ChainTip,
    depth: u32,
    hash: [u8; 32],
}

impl BlockTree {
    /// Creates a tree without blocks.
    pub fn new() -> Self {
        Self { nodes: vec![TreeNode { parent: ChainTip::ROOT, depth: 0, hash: [0; 32] }] }
    }

    /// Adds a block after `parent`. `id` identifies the new block within `scope`.
    ///
    /// Its hash is `blake3(key = scope, hash of the parent, id)`. The caller must not add a block twice.
    ///
    /// # Errors
    /// [`TreeFull`] beyond 2^32 - 1 blocks. The caller must replay a part of the workload.
    pub fn push(&mut self, parent: ChainTip, scope: &IdScope, id: u64) -> Result<ChainTip, TreeFull> {
        let index = u32::try_from(self.nodes.len()).map_err(|_| TreeFull)?;
        let parent_node = self.nodes[parent.index()];

        let mut hash_input = [0; 40];
        hash_input[..32].copy_from_slice(&parent_node.hash);
        hash_input[32..].copy_from_slice(&id.to_le_bytes());
        let hash = *blake3::keyed_hash(&scope.0, &hash_input).as_bytes();

        self.nodes.push(TreeNode { parent, depth: parent_node.depth + 1, hash });
        Ok(ChainTip(index))
    }

    /// Returns the number of distinct blocks.
    pub fn block_count(&self) -> usize {
        self.nodes.len() - 1
    }

    /// Returns the length of the chain that ends at `tip`.
    pub fn depth(&self, tip: ChainTip) -> usize {
        self.nodes[tip.index()].depth as usize
    }

    /// Returns the chain without its last block. The parent of the root is the root.
    pub fn parent(&self, tip: ChainTip) -> ChainTip {
        self.nodes[tip.index()].parent
    }

    /// Returns the first `depth` blocks of the chain that ends at `tip`, or the whole chain if it is shorter.
    pub fn truncated(&self, tip: ChainTip, depth: usize) -> ChainTip {
        let mut block = tip;
        while self.depth(block) > depth {
            block = self.parent(block);
        }
        block
    }

    /// Replaces the contents of `chain` with the blocks of the chain that ends at `tip`, from first to last.
    pub fn chain_into(&self, tip: ChainTip, chain: &mut Vec<ChainTip>) {
        chain.clear();
        chain.resize(self.depth(tip), ChainTip::ROOT);
        let mut block = tip;
        for slot in chain.iter_mut().rev() {
            *slot = block;
            block = self.parent(block);
        }
    }

    /// Returns the chained hash of all tokens up to the end of the block at `tip`, as an engine computes it.
    pub fn prefix_hash(&self, tip: ChainTip) -> PrefixHash {
        PrefixHash::new(&self.nodes[tip.index()].hash).expect("a prefix hash may have 32 bytes")
    }

    /// Returns the key of every block in `layout`, indexed by [`ChainTip::index`]. Element 0 belongs to the
    /// root, which is not a block.
    pub fn keys(&self, layout: LayoutId) -> Vec<BlockKey> {
        let tips = (0..self.nodes.len()).map(|index| ChainTip(index as u32));
        tips.map(|tip| BlockKey::derive(layout, &self.prefix_hash(tip))).collect()
    }
}

impl Default for BlockTree {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_hash_depends_on_all_earlier_blocks() {
        let scope = IdScope::new(&[b"s"]);
        let mut tree = BlockTree::new();
        let first = tree.push(ChainTip::ROOT, &scope, 1).unwrap();
        let other = tree.push(ChainTip::ROOT, &scope, 2).unwrap();
        let after_first = tree.push(first, &scope, 7).unwrap();
        let after_other = tree.push(other, &scope, 7).unwrap();
        assert_ne!(tree.prefix_hash(after_first), tree.prefix_hash(after_other));
        let elsewhere = tree.push(first, &IdScope::new(&[b"t"]), 7).unwrap();
        assert_ne!(tree.prefix_hash(after_first), tree.prefix_hash(elsewhere));
    }

    #[test]
    fn scope_parts_are_not_concatenated() {
        assert_ne!(IdScope::new(&[b"ab", b"c"]), IdScope::new(&[b"a", b"bc"]));
        assert_ne!(IdScope::new(&[b"abc"]), IdScope::new(&[b"abc", b""]));
    }

    #[test]
    fn a_chain_lists_its_blocks_in_order() {
        let scope = IdScope::new(&[b"s"]);
        let mut tree = BlockTree::new();
        let mut tips = vec![];
        let mut tip = ChainTip::ROOT;
        for id in 0..10 {
            tip = tree.push(tip, &scope, id).unwrap();
            tips.push(tip);
        }
        let mut chain = vec![ChainTip::ROOT; 3];
        tree.chain_into(tip, &mut chain);
        assert_eq!(chain, tips);
        assert_eq!(tree.truncated(tip, 4), tips[3]);
        assert_eq!(tree.truncated(tip, 0), ChainTip::ROOT);
        assert_eq!(tree.truncated(tip, 99), tip);
        tree.chain_into(ChainTip::ROOT, &mut chain);
        assert!(chain.is_empty());
    }
}
