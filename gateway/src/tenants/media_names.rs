//! The names that clients give to images, audio and video.
//!
//! Engines cache processed media under these names, and ignore the cache salt there. Two tenants that chose one name would
//! receive responses about each other's media (INV-TENANT).

use serde_json::{Value, json};

/// The clients that share media names: one tenant's clients with the same cache salt.
pub struct MediaScope<'a> {
    /// The name of the tenant.
    pub tenant: &'a str,
    /// The salt that the engine receives.
    pub cache_salt: Option<&'a str>,
}

impl MediaScope<'_> {
    /// Confines media names to this scope. `messages` is a chat completions message, a list of messages, or a batch of such
    /// lists. Any other value stays unchanged.
    pub fn apply(&self, messages: &mut Value) {
        if let Value::Array(list) = messages {
            for element in list {
                self.apply(element);
            }
        } else if let Some(Value::Array(parts)) = messages.get_mut("content") {
            for part in parts {
                self.apply_to_part(part);
            }
        }
    }

    fn apply_to_part(&self, part: &mut Value) {
        // vLLM accepts a value of any type. Names are replaced even without a salt, so that no client can send what the
        // engine receives for another one.
        if let Some(name) = part.get_mut("uuid")
            && !name.is_null()
        {
            let scoped = json!([self.tenant, self.cache_salt, name.take()]).to_string();
            // Half a digest cannot be taken for one of vLLM's hashes, so the engine's connector need not remember it.
            let digest = blake3::hash(scoped.as_bytes()).to_string();
            *name = format!("{digest:.32}").into();
        }
        // SGLang would refuse a replaced hash, and computes a missing one from the image.
        if let Some(Value::Object(image)) = part.get_mut("image_url") {
            image.shift_remove("content_hash");
        }
    }
}
