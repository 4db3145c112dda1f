//! Metric label values, and the cardinality limit for labels with user-chosen names.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use hearth_proto::router::MissReason;
use parking_lot::RwLock;

/// Maximum number of values per label. The exporter keeps a counter until the process exits.
const LABEL_VALUES_MAX: usize = 64;
/// The label value used beyond the limit. No namespace can have this name.
pub const OTHER_LABEL: &str = "(other)";

/// A label's values, limited to the first 64 that occur (INV-BOUND).
pub struct BoundedLabel<K>(RwLock<HashMap<K, Arc<str>>>);

impl<K> Default for BoundedLabel<K> {
    fn default() -> Self {
        Self(RwLock::default())
    }
}

impl<K: Hash + Eq> BoundedLabel<K> {
    /// Returns the value for a key. `name` is called only for a new key.
    pub fn value<Q>(&self, key: &Q, name: impl FnOnce() -> String) -> Arc<str>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ToOwned<Owned = K> + ?Sized,
    {
        let existing = Self::find(&self.0.read(), key);
        if let Some(value) = existing {
            return value;
        }

        let name = name();
        let mut values = self.0.write();
        // Another thread may have added a value while no lock was held.
        if let Some(value) = Self::find(&values, key) {
            return value;
        }
        let value: Arc<str> = name.into();
        values.insert(key.to_owned(), Arc::clone(&value));
        value
    }

    /// Returns the value of a known key, or [`OTHER_LABEL`] if `values` is full. `None` if the key can be added.
    fn find<Q>(values: &HashMap<K, Arc<str>>, key: &Q) -> Option<Arc<str>>
    where
        K: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        if let Some(value) = values.get(key) {
            return Some(Arc::clone(value));
        }
        if values.len() >= LABEL_VALUES_MAX {
            return Some(OTHER_LABEL.into());
        }
        None
    }
}

/// Returns a miss reason's name, as `hearth explain` prints it.
pub fn reason_label(reason: MissReason) -> String {
    reason.as_str_name().trim_start_matches("MISS_REASON_").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_beyond_the_limit_share_one_label() {
        let label = BoundedLabel::default();
        let value = |key: usize| label.value(&key, || key.to_string()).to_string();
        assert!((0..LABEL_VALUES_MAX).all(|key| value(key) == key.to_string()));
        assert_eq!([value(LABEL_VALUES_MAX), value(0)], [OTHER_LABEL, "0"]);
    }
}
