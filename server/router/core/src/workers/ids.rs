//! Worker, family and session ids. They are name hashes, so they do not change when another node becomes the router.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::catalog::{PartitionKey, WorkerKey};
use crate::placement::WorkerId;

/// Identifies a family: the workers that share a namespace, model and tenant, with any adapter. New workers start with the
/// speeds that their family has learned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FamilyId(pub u64);

/// A worker id and its family id. A process that serves several adapters is one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerRef {
    /// The worker.
    pub id: WorkerId,
    /// The group of workers with the same model and tenant to which this worker belongs.
    pub family: FamilyId,
}

impl FamilyId {
    /// Returns the family of a partition's workers.
    pub fn of(partition: &PartitionKey) -> Self {
        let tenant = xxh3_64_with_seed(partition.tenant().as_bytes(), partition.namespace().0.into());
        Self(xxh3_64_with_seed(partition.model().as_bytes(), tenant))
    }

    /// Returns the ids for a worker in this family.
    pub fn worker(self, key: &WorkerKey) -> WorkerRef {
        let rank_hash = xxh3_64_with_seed(&key.dp_rank().to_le_bytes(), self.0);
        let id = WorkerId(xxh3_64_with_seed(key.instance().as_bytes(), rank_hash));
        WorkerRef { id, family: self }
    }
}

/// Hashes a session name to a session id. The hash is seeded with the partition's family, so equal names in different
/// families get different ids.
pub fn session_id(partition: &PartitionKey, session: &str) -> u64 {
    xxh3_64_with_seed(session.as_bytes(), FamilyId::of(partition).0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_ids_are_stable_and_independent_of_adapters() {
        let key = |model, tenant, lora| PartitionKey::new(model, tenant, lora, 16).unwrap();
        let worker = |partition: &PartitionKey, instance, rank| {
            FamilyId::of(partition).worker(&WorkerKey::new(instance, rank).unwrap()).id.0
        };
        let plain = key("llama", "default", None);
        assert_eq!(worker(&plain, "a", 0), worker(&key("llama", "default", Some("sql")), "a", 0));
        // Ties are broken by the id, so it must not change with the build.
        assert_eq!(worker(&plain, "a", 0), 11_621_200_443_414_710_404);
        let others = [
            worker(&plain, "a", 1),
            worker(&plain, "b", 0),
            worker(&key("qwen", "default", None), "a", 0),
            worker(&key("llama", "x", None), "a", 0),
        ];
        assert!(others.iter().all(|other| *other != worker(&plain, "a", 0)), "{others:?}");
        assert_ne!(session_id(&plain, "s"), session_id(&key("llama", "x", None), "s"));
    }
}
