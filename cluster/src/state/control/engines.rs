//! Engines whose KV events the router of the cluster follows.

use std::collections::BTreeMap;

use hearth_proto::v1;
use prost::Message;
use v1::RefusalReason;

use crate::state::outcome::{done, refused};
use crate::state::record::{RecordError, RecordKey};

/// Largest number of registered engines in a cluster. The router follows as many.
pub(in crate::state) const ENGINES_MAX: usize = 4_096;
/// Largest size of the names and addresses in one registration.
const ENGINE_BYTES_MAX: usize = 4_096;

/// The registered engines, by the number of their registration.
#[derive(Debug, Default)]
pub(crate) struct Engines(BTreeMap<u64, v1::Engine>);

impl Engines {
    /// Every engine, in the order of their registration.
    pub(crate) fn all(&self) -> impl Iterator<Item = &v1::Engine> {
        self.0.values()
    }

    /// Registers an engine. `last_revision` is the number of the last change of this table.
    pub(super) fn put(&mut self, put: &v1::PutEngine, last_revision: &mut u64) -> v1::Outcome {
        let Some(engine) = put.engine.as_ref().filter(|engine| engine.encoded_len() <= ENGINE_BYTES_MAX)
        else {
            let detail = format!("an engine is missing, or has more than {ENGINE_BYTES_MAX} bytes");
            return refused(RefusalReason::Malformed, detail);
        };
        let replaced = self.find(engine);
        if replaced.is_none() && self.0.len() >= ENGINES_MAX {
            let detail = format!("{ENGINES_MAX} engines are registered, the maximum; unregister one");
            return refused(RefusalReason::Limit, detail);
        }
        replaced.map(|revision| self.0.remove(&revision));
        *last_revision += 1;
        self.0.insert(*last_revision, v1::Engine { revision: *last_revision, ..engine.clone() });
        done(true)
    }

    pub(super) fn remove(&mut self, remove: &v1::RemoveEngine, last_revision: &mut u64) -> v1::Outcome {
        let Some(revision) = remove.engine.as_ref().and_then(|engine| self.find(engine)) else {
            return done(false);
        };
        self.0.remove(&revision);
        *last_revision += 1;
        done(true)
    }

    /// Returns the number of an existing registration of the same worker.
    fn find(&self, engine: &v1::Engine) -> Option<u64> {
        let is_same = |other: &v1::Engine| worker_of(other) == worker_of(engine);
        self.0.iter().find(|(_, other)| is_same(other)).map(|(revision, _)| *revision)
    }

    pub(super) fn read_record(&self, revision: u64, out: &mut Vec<u8>) -> bool {
        self.0.get(&revision).map(|engine| engine.encode_raw(out)).is_some()
    }

    pub(super) fn restore(&mut self, revision: u64, value: &[u8]) -> Result<(), RecordError> {
        let engine = v1::Engine::decode(value).map_err(|_| RecordError("an engine record is unreadable"))?;
        self.0.insert(revision, engine);
        Ok(())
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        self.0.keys().map(|revision| RecordKey::Engine(*revision))
    }
}

/// The fields that identify the worker of an engine.
fn worker_of(engine: &v1::Engine) -> impl Eq {
    let v1::Engine { model, tenant, lora, block_size, instance, dp_rank, .. } = engine;
    (model, tenant, lora, *block_size, instance, *dp_rank)
}

#[cfg(test)]
mod tests {
    use hearth_proto::GroupId;
    use v1::command::Body;
    use v1::outcome::Kind;

    use super::*;
    use crate::state::State;
    use crate::state::tests::{apply, as_control, control, refusal};

    fn engine(instance: usize, endpoint: &str) -> v1::Engine {
        v1::Engine { instance: instance.to_string(), endpoint: endpoint.into(), ..Default::default() }
    }

    fn put(state: &mut State, engine: v1::Engine) -> Kind {
        apply(state, 9, Body::PutEngine(v1::PutEngine { engine: Some(engine) }))
    }

    fn registered(state: &State) -> Vec<(u64, String)> {
        let engines = as_control(state).engines();
        engines.all().map(|engine| (engine.revision, engine.endpoint.clone())).collect()
    }

    #[test]
    fn a_repeated_registration_replaces_the_earlier_one() {
        let mut state = control();
        put(&mut state, engine(1, "a"));
        put(&mut state, engine(2, "b"));
        put(&mut state, engine(1, "a"));
        assert_eq!(registered(&state), [(2, "b".into()), (3, "a".into())]);
        let remove = |instance| Body::RemoveEngine(v1::RemoveEngine { engine: Some(engine(instance, "")) });
        assert_eq!(apply(&mut state, 9, remove(2)), Kind::Done(v1::Done { changed: true }));
        assert_eq!(apply(&mut state, 9, remove(2)), Kind::Done(v1::Done { changed: false }));
        assert_eq!((registered(&state), as_control(&state).engine_revision()), (vec![(3, "a".into())], 4));

        let mut restored = State::new(GroupId::CONTROL);
        state.encode().iter().for_each(|(key, value)| restored.restore(key, value).unwrap());
        assert_eq!(restored.encode(), state.encode());
        put(&mut restored, engine(4, "d"));
        assert_eq!(registered(&restored), [(3, "a".into()), (5, "d".into())]);
    }

    #[test]
    fn the_number_and_the_size_of_engines_are_bounded() {
        let mut state = control();
        (0..ENGINES_MAX).for_each(|instance| drop(put(&mut state, engine(instance, "a"))));
        assert_eq!(refusal(&put(&mut state, engine(ENGINES_MAX, "a"))), RefusalReason::Limit);
        assert_eq!(put(&mut state, engine(0, "b")), Kind::Done(v1::Done { changed: true }));
        let long = engine(0, &"x".repeat(ENGINE_BYTES_MAX));
        assert_eq!(refusal(&put(&mut state, long)), RefusalReason::Malformed);
    }
}
