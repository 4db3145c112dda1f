//! Engines whose KV events the cluster's router follows.

use std::collections::BTreeMap;

use hearth_proto::v1;
use prost::Message;
use v1::RefusalReason;

use crate::state::outcome::{done, refused};
use crate::state::record::{RecordError, RecordKey, encode_if_present};

/// Largest number of registered engines in a cluster: eight on each of a thousand hosts. Engines with Hearth's adapter
/// need no registration.
pub(in crate::state) const ENGINES_MAX: usize = 8_192;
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

    /// Registers an engine, and replaces an earlier registration of the same worker. `last_revision` counts changes to this
    /// table. It is incremented, and its new value becomes the registration number.
    pub(super) fn put(&mut self, put: &v1::PutEngine, last_revision: &mut u64) -> v1::Outcome {
        let engine = match &put.engine {
            Some(engine) if engine.encoded_len() <= ENGINE_BYTES_MAX => engine,
            _ => {
                let detail = format!("an engine is missing, or has more than {ENGINE_BYTES_MAX} bytes");
                return refused(RefusalReason::Malformed, detail);
            }
        };

        if let Some(replaced_revision) = self.find(engine) {
            self.0.remove(&replaced_revision);
        } else if self.0.len() >= ENGINES_MAX {
            let detail = format!("{ENGINES_MAX} engines are registered, the maximum; unregister one");
            return refused(RefusalReason::Limit, detail);
        }

        *last_revision += 1;
        let revision = *last_revision;
        self.0.insert(revision, v1::Engine { revision, ..engine.clone() });
        done(true)
    }

    /// Removes an engine worker's registration, if there is one, and then increments `last_revision`, which counts changes to
    /// this table.
    pub(super) fn remove(&mut self, remove: &v1::RemoveEngine, last_revision: &mut u64) -> v1::Outcome {
        let Some(engine) = &remove.engine else { return done(false) };
        let Some(revision) = self.find(engine) else { return done(false) };
        self.0.remove(&revision);
        *last_revision += 1;
        done(true)
    }

    /// Returns the revision under which the worker of `engine` is registered, if it is.
    fn find(&self, engine: &v1::Engine) -> Option<u64> {
        let (revision, _) = self.0.iter().find(|(_, registered)| is_same_worker(registered, engine))?;
        Some(*revision)
    }

    /// Appends the snapshot record of the engine with this revision to `out`. Returns false if there is no such engine.
    pub(super) fn read_record(&self, revision: u64, out: &mut Vec<u8>) -> bool {
        encode_if_present(self.0.get(&revision), out)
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

/// Whether two registrations are for one worker. Its addresses may differ between them.
fn is_same_worker(first: &v1::Engine, second: &v1::Engine) -> bool {
    // The names come first, because most registrations differ in nothing else.
    first.instance == second.instance
        && first.model == second.model
        && first.tenant == second.tenant
        && first.lora == second.lora
        && first.block_size == second.block_size
        && first.dp_rank == second.dp_rank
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
        for (key, value) in &state.encode() {
            restored.restore(key, value).unwrap();
        }
        assert_eq!(restored.encode(), state.encode());
        put(&mut restored, engine(4, "d"));
        assert_eq!(registered(&restored), [(3, "a".into()), (5, "d".into())]);
    }

    #[test]
    fn the_number_and_the_size_of_engines_are_bounded() {
        let mut state = control();
        for instance in 0..ENGINES_MAX {
            put(&mut state, engine(instance, "a"));
        }
        assert_eq!(refusal(&put(&mut state, engine(ENGINES_MAX, "a"))), RefusalReason::Limit);
        assert_eq!(put(&mut state, engine(0, "b")), Kind::Done(v1::Done { changed: true }));
        let long = engine(0, &"x".repeat(ENGINE_BYTES_MAX));
        assert_eq!(refusal(&put(&mut state, long)), RefusalReason::Malformed);
    }
}
