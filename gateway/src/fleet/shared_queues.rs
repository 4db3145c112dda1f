//! The assignment of request queues to models that run on the same engines.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::served_model::ServedModel;
use crate::engines::Engine;
use crate::placement::Placement;

/// A model that uses its own queue.
struct QueueOwner<'a> {
    placement: &'a Placement,
    /// The addresses of the model's engines in memory, which identify them.
    engines: BTreeSet<*const Engine>,
}

/// Assigns a request queue to each model, so that models on the same engines share one concurrency limit. A model uses
/// another model's queue if it runs on at least half that model's engines, and on no other engine.
///
/// LoRA adapters and a model's additional names use the same memory as the model. Half the engines suffice, so that an
/// adapter keeps its queue while a new engine loads it. With fewer engines, the adapter's requests could fill the queue while
/// most engines are idle.
pub(super) fn share_queues(mut models: Vec<&Arc<ServedModel>>) {
    // Of models with equally many engines, a base model owns the queue, so that it stays while adapters are loaded and
    // unloaded.
    models.sort_by_key(|&model| (Reverse(model.engines.len()), model.is_adapter(), &model.name));

    let mut owners: Vec<QueueOwner<'_>> = Vec::new();
    for model in models {
        let engines: BTreeSet<_> = model.engines.iter().map(|serving| Arc::as_ptr(&serving.engine)).collect();
        let owner = owners
            .iter()
            .find(|owner| 2 * engines.len() >= owner.engines.len() && engines.is_subset(&owner.engines));
        match owner {
            Some(owner) => model.placement.use_queue_of(owner.placement),
            None => {
                model.placement.use_queue_of(&model.placement);
                owners.push(QueueOwner { placement: &model.placement, engines });
            }
        }
    }
}
