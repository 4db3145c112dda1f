//! Layouts from engines older than 0.1.0, whose keys have no purge epoch (INV-UPGRADE).
//!
//! No engine loads their blocks any more, but the blocks contain users' prompts until they are evicted. An epoch cannot
//! revoke them, so a model purge selects them by the tag that their engine has registered.

use std::collections::BTreeSet;

use hearth_proto::{BlockId, ModelTag, router, v1};
use prost::Message;
use serde::{Deserialize, Serialize};

/// The blocks that engines without purge epochs have stored under one served name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct EpochlessLayout {
    namespace_id: u32,
    /// The start of the tag in their keys: 4 bytes for a model, or 8 for a layout.
    tag: Vec<u8>,
    name: String,
}

/// A set of layouts whose keys have no purge epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochlessLayouts(BTreeSet<EpochlessLayout>);

impl EpochlessLayouts {
    /// Adds a registered layout, unless its keys have an epoch.
    pub(crate) fn add(&mut self, record: &v1::LayoutRecord) {
        // This field is as old as the epochs.
        if record.model_tag != 0 {
            return;
        }
        let Ok(layout) = router::EngineLayout::decode(&record.description[..]) else { return };
        if layout.epoch != 0 || layout.model_tag.len() < size_of::<ModelTag>() {
            return;
        }
        for name in &record.models {
            let tag = layout.model_tag.to_vec();
            self.0.insert(EpochlessLayout { namespace_id: record.namespace_id, tag, name: name.clone() });
        }
    }

    /// Whether the purge of `model` erases a block of one of these layouts.
    pub(crate) fn selects(&self, model: &v1::PurgedModel, id: &BlockId) -> bool {
        if self.0.is_empty() || model.namespace_id != id.namespace.0 || id.key.model_and_epoch().is_some() {
            return false;
        }
        // A purge asks for every block of a store, so only the layouts with the block's model tag are compared.
        let model_tag = &id.key.tag()[..size_of::<ModelTag>()];
        let first =
            EpochlessLayout { namespace_id: id.namespace.0, tag: model_tag.to_vec(), name: String::new() };
        self.0
            .range(first..)
            .take_while(|layout| layout.namespace_id == id.namespace.0 && layout.tag.starts_with(model_tag))
            .any(|layout| {
                id.key.tag().starts_with(&layout.tag) && (model.name.is_empty() || layout.name == model.name)
            })
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockKey, LayoutId, NamespaceId, PrefixHash};

    use super::*;

    fn record(name: &str, tag: &[u8], epoch: u32) -> v1::LayoutRecord {
        let layout = router::EngineLayout { model_tag: tag.to_vec().into(), epoch, ..Default::default() };
        let description = layout.encode_to_vec().into();
        v1::LayoutRecord { namespace_id: 3, models: vec![name.into()], description, ..Default::default() }
    }

    fn block(namespace: u32, layout: LayoutId) -> BlockId {
        BlockId {
            namespace: NamespaceId(namespace),
            key: BlockKey::derive(layout, &PrefixHash::new(&[0; 8]).unwrap()),
        }
    }

    #[test]
    fn a_purge_selects_only_the_epochless_blocks_of_its_name_and_namespace() {
        let mut layouts = EpochlessLayouts::default();
        layouts.add(&record("a", &[1; 4], 0));
        layouts.add(&record("b", &[2; 8], 0));
        layouts.add(&record("with an epoch", &[3; 4], 1));
        layouts.add(&record("without a tag", &[], 0));
        let mut other_layout_of_b = LayoutId([2; 32]);
        other_layout_of_b.0[7] = 0;

        for (name, id, is_selected) in [
            ("a", block(3, LayoutId([1; 32])), true),
            ("b", block(3, LayoutId([2; 32])), true),
            ("", block(3, LayoutId([2; 32])), true),
            ("a", block(3, LayoutId([2; 32])), false),
            ("a", block(4, LayoutId([1; 32])), false),
            ("a", block(3, LayoutId([1; 32]).in_epoch(9)), false),
            ("b", block(3, other_layout_of_b), false),
            ("", block(3, LayoutId([3; 32])), false),
        ] {
            let model = v1::PurgedModel { namespace_id: 3, name: name.into() };
            assert_eq!(layouts.selects(&model, &id), is_selected, "{name:?} {id:?}");
        }
    }
}
