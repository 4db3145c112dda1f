//! The rules by which the gateway erases prompts: its namespace's purges and maximum age (INV-REVOKE).

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::RwLock;

/// A gateway's erasure rules, which change while it runs.
pub type SharedErasureRules = Arc<RwLock<ErasureRules>>;

/// When the gateway received a text, and for which models. A text that includes stored ones inherits their provenance.
#[derive(Clone, Debug)]
pub struct Provenance {
    /// The arrival of the oldest part.
    received_at: Instant,
    /// The base models that have read a part.
    models: Arc<BTreeSet<String>>,
}

/// The rules for texts that the gateway must not keep. Each timestamp revokes the texts received up to that time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErasureRules {
    /// The last time at which the namespace was found deleted or replaced.
    pub deleted_at: Option<Instant>,
    /// The last purge of all models that are not in `spared`.
    pub purged_at: Option<Instant>,
    /// The models that the last purge has spared, each with its own last purge.
    pub spared: HashMap<String, Option<Instant>>,
    /// The maximum age of the namespace.
    pub max_age: Option<Duration>,
}

impl Provenance {
    /// Returns the provenance of a text that no model has read yet.
    pub fn new(received_at: Instant) -> Self {
        Self { received_at, models: Arc::default() }
    }

    /// Records that a base model reads the text.
    pub fn add_model(&mut self, model: &str) {
        if !self.models.contains(model) {
            Arc::make_mut(&mut self.models).insert(model.to_owned());
        }
    }

    /// Records that the text includes an `earlier` one.
    pub fn include(&mut self, earlier: &Self) {
        self.received_at = self.received_at.min(earlier.received_at);
        for model in earlier.models.iter() {
            self.add_model(model);
        }
    }
}

impl ErasureRules {
    /// Returns whether a text must be erased at the time `now`.
    pub fn revokes(&self, text: &Provenance, now: Instant) -> bool {
        let age = now.saturating_duration_since(text.received_at);
        let last_purge = text.models.iter().filter_map(|model| self.last_purge_of(model)).max();
        let revoked_until = last_purge.max(self.deleted_at);
        revoked_until.is_some_and(|until| text.received_at <= until)
            || self.max_age.is_some_and(|max_age| age >= max_age)
    }

    fn last_purge_of(&self, model: &str) -> Option<Instant> {
        self.spared.get(model).copied().unwrap_or(self.purged_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_revoked_with_its_oldest_part_and_with_any_of_its_models() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let text = |seconds, model| {
            let mut text = Provenance::new(at(seconds));
            text.add_model(model);
            text
        };
        let mut continued = text(30, "spared");
        continued.include(&text(15, "purged"));
        let texts =
            [text(5, "spared"), text(15, "spared"), text(15, "purged"), text(30, "purged"), continued];
        let revoked = |rules: ErasureRules| texts.each_ref().map(|text| rules.revokes(text, at(40)));
        let none = ErasureRules::default;

        assert_eq!(revoked(none()), [false; 5]);
        let spared = [("spared".to_owned(), Some(at(10)))].into();
        let purged = ErasureRules { purged_at: Some(at(20)), spared, ..none() };
        assert_eq!(revoked(purged), [true, false, true, false, true]);
        let deleted = ErasureRules { deleted_at: Some(at(20)), ..none() };
        assert_eq!(revoked(deleted), [true, true, true, false, true]);
        let aged = ErasureRules { max_age: Some(Duration::from_secs(25)), ..none() };
        assert_eq!(revoked(aged), [true, true, true, false, true]);
    }
}
