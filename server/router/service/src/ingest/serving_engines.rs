//! The engines that serve a model under one name. The module performs no I/O.
//!
//! The router follows an engine's KV events only under its first served name, so that further names take no memory. A query
//! under another name therefore reads the partitions for the first names, which may also have other engines.

use std::collections::BTreeSet;

use super::engines::{ModelEngines, ReportingEngine};

/// The remembered engines that have a served name, as their first one or as a further one.
#[derive(Default)]
pub(crate) struct ServingEngines(pub(crate) ModelEngines);

impl ServingEngines {
    /// Returns the first served names of the running engines.
    pub(crate) fn first_names(&self) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        for engine in self.0.iter().filter(|engine| engine.is_listed) {
            names.insert(engine.models[0].as_str());
        }
        names
    }

    /// Whether one of the engines has this name in placements.
    pub(crate) fn has_instance(&self, instance: &str) -> bool {
        self.0.binary_search_by_key(&Some(instance), |engine| instance_of(engine)).is_ok()
    }
}

fn instance_of(engine: &ReportingEngine) -> Option<&str> {
    Some(engine.worker.as_ref()?.instance())
}
