//! The cache salts that a gateway sends to engines.
//!
//! A salt is part of every block hash in a prompt. A caller that knows a tenant's salt can test whether a guessed prompt is
//! cached, so a default salt must not be guessable.

/// Length of the longest cache salt that vLLM accepts.
const SALT_BYTES_MAX: usize = 128;

/// The key from which a gateway derives its tenants' default salts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SaltSecret([u8; blake3::KEY_LEN]);

impl SaltSecret {
    pub(crate) fn new(secret: &[u8]) -> Self {
        Self(blake3::derive_key("hearth 2027-01 cache salts of tenants", secret))
    }

    /// Returns a secret that no other process has.
    pub fn random() -> Self {
        Self::new(uuid::Uuid::new_v4().as_bytes())
    }

    /// Returns a tenant's default salt. It reveals neither the secret nor another tenant's salt.
    pub fn tenant_salt(&self, tenant: &str) -> String {
        blake3::keyed_hash(&self.0, tenant.as_bytes()).to_string()
    }
}

/// Returns the salt for a request's blocks, from its tenant's salt and the salt that its client has `requested`. The result
/// is empty if both are. `tenant_salt` must not contain a slash.
pub fn combine_salts(tenant_salt: &str, requested: &str) -> String {
    // The slash keeps a client from producing the salt of another tenant.
    let salt =
        if requested.is_empty() { tenant_salt.to_owned() } else { format!("{tenant_salt}/{requested}") };
    // vLLM refuses salts that are longer or contain one of these characters, so they are replaced by their hash.
    // Because of its slash, that includes every salt with a client's part.
    if salt.len() > SALT_BYTES_MAX || salt.contains(['@', '/', '\\', '\0']) {
        return blake3::hash(salt.as_bytes()).to_string();
    }
    salt
}
