//! The data key of a folder: its wrapped form, and the ciphers whose keys are derived from it.

use std::fmt;

use hearth_proto::hex;
use serde::{Deserialize, Serialize};

use crate::KEY_BYTES;
use crate::ciphers::{FILE_SALT_BYTES, FileCipher, SectorCipher, ValueCipher, random_bytes};
use crate::encryption_keys::{EncryptionKey, EncryptionKeys, KeyId};

/// The random key of one data folder.
#[derive(Clone)]
pub struct DataKey([u8; KEY_BYTES]);

/// A data key as it is stored: encrypted with a key of the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedDataKey {
    /// The operator's key that unwraps it.
    encryption_key: KeyId,
    /// The result of [`ValueCipher::seal`], in hexadecimal.
    wrapped: String,
}

/// Why a data key cannot be unwrapped.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnwrapError {
    /// The operator's key is not among the configured ones.
    #[error("encryption key {needed} is needed, and the configured keys are {configured}")]
    OtherKey {
        /// The key that wrapped the data key.
        needed: KeyId,
        /// The ids of the configured keys.
        configured: String,
    },
    /// The wrapped form was changed.
    #[error("the data key is damaged")]
    Damaged,
}

impl DataKey {
    /// A new random key.
    pub fn generate() -> Self {
        Self(random_bytes())
    }

    /// A key of these bytes, for tests.
    pub const fn from_bytes(bytes: [u8; KEY_BYTES]) -> Self {
        Self(bytes)
    }

    /// Encrypts the key with the operator's current key.
    pub fn wrap(&self, keys: &EncryptionKeys) -> WrappedDataKey {
        let key = keys.current();
        let wrapped = wrapping_cipher(key).seal(&[], &self.0);
        WrappedDataKey { encryption_key: key.id(), wrapped: hex::encode(&wrapped) }
    }

    /// The id of the key. Databases store it, to recognise a folder of another key.
    pub fn id(&self) -> KeyId {
        KeyId::of("hearth id of a data key", &self.0)
    }

    /// The cipher for the values of a database. `context` names the database, for a key of its own.
    pub fn value_cipher(&self, context: &str) -> ValueCipher {
        ValueCipher::new(&blake3::derive_key(context, &self.0))
    }

    /// The cipher for one slab of a store.
    pub fn sector_cipher(&self, store_id: &[u8; 16], slab: u16) -> SectorCipher {
        SectorCipher::new(&self.derive("hearth sectors of a slab", &[store_id, &slab.to_le_bytes()]))
    }

    /// Returns the cipher for a new file, and the salt to store with it.
    pub fn new_file_cipher(&self) -> (FileCipher, [u8; FILE_SALT_BYTES]) {
        let salt = random_bytes();
        (self.file_cipher(&salt), salt)
    }

    /// Returns the cipher for the file that has this salt.
    pub fn file_cipher(&self, salt: &[u8; FILE_SALT_BYTES]) -> FileCipher {
        FileCipher::new(&self.derive("hearth file", &[salt]))
    }

    /// Derives a key for the object that `parts` identify.
    fn derive<const N: usize>(&self, context: &str, parts: &[&[u8]]) -> [u8; N] {
        let mut hasher = blake3::Hasher::new_derive_key(context);
        hasher.update(&self.0);
        for part in parts {
            hasher.update(part);
        }
        let mut key = [0; N];
        hasher.finalize_xof().fill(&mut key);
        key
    }
}

impl fmt::Debug for DataKey {
    /// Shows only the id, because debug output reaches logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DataKey").field(&self.id()).finish()
    }
}

impl WrappedDataKey {
    /// Decrypts the data key.
    ///
    /// # Errors
    /// [`UnwrapError`]
    pub fn unwrap(&self, keys: &EncryptionKeys) -> Result<DataKey, UnwrapError> {
        let key = keys.all().find(|key| key.id() == self.encryption_key).ok_or_else(|| {
            let configured: Vec<_> = keys.all().map(|key| key.id().to_string()).collect();
            UnwrapError::OtherKey { needed: self.encryption_key.clone(), configured: configured.join(", ") }
        })?;
        let wrapped = hex::decode(&self.wrapped).ok_or(UnwrapError::Damaged)?;
        let unwrapped = wrapping_cipher(key).open(&[], &wrapped).map_err(|_| UnwrapError::Damaged)?;
        unwrapped.try_into().map(DataKey).map_err(|_| UnwrapError::Damaged)
    }

    /// The id of the operator's key that unwraps the data key.
    pub fn encryption_key(&self) -> &KeyId {
        &self.encryption_key
    }

    /// Whether the operator's current key wrapped it.
    pub fn is_current(&self, keys: &EncryptionKeys) -> bool {
        self.encryption_key == keys.current().id()
    }
}

fn wrapping_cipher(key: &EncryptionKey) -> ValueCipher {
    ValueCipher::new(&blake3::derive_key("hearth wrapping of a data key", &key.0))
}

#[cfg(test)]
mod tests {
    use hearth_proto::limits::SECTOR_BYTES;

    use super::*;

    fn keys(digits: &[char]) -> EncryptionKeys {
        let line = |digit: &char| format!("01{}\n", digit.to_string().repeat(62));
        EncryptionKeys::parse(digits.iter().map(line).collect::<String>().as_bytes()).unwrap()
    }

    #[test]
    fn former_keys_unwrap_and_the_current_one_wraps() {
        let data_key = DataKey::generate();
        let wrapped = data_key.wrap(&keys(&['a']));
        assert!(wrapped.is_current(&keys(&['a', 'b'])));
        let rotated = keys(&['b', 'a']);
        assert_eq!(wrapped.unwrap(&rotated).unwrap().id(), data_key.id());
        assert!(!wrapped.is_current(&rotated));
        let wrapped = data_key.wrap(&rotated);
        assert_eq!(wrapped.unwrap(&keys(&['b'])).unwrap().id(), data_key.id());
        let error = wrapped.unwrap(&keys(&['c', 'd'])).unwrap_err();
        let [needed, other] = ['b', 'd'].map(|digit| keys(&[digit]).current().id());
        assert!([needed, other].iter().all(|id| error.to_string().contains(id.as_str())), "{error}");
    }

    #[test]
    fn a_damaged_data_key_is_refused() {
        let wrapped = DataKey::generate().wrap(&keys(&['a']));
        for (from, to) in [(0, 2), (4, 0)] {
            let wrapped =
                WrappedDataKey { wrapped: wrapped.wrapped[from..].repeat(1 + to), ..wrapped.clone() };
            assert_eq!(wrapped.unwrap(&keys(&['a'])).unwrap_err(), UnwrapError::Damaged);
        }
    }

    #[test]
    fn derived_keys_are_stable() {
        // Changing any of them makes existing data unreadable.
        let key = DataKey::from_bytes([7; KEY_BYTES]);
        let (mut sector, mut file) = ([0; SECTOR_BYTES], [0; 8]);
        key.sector_cipher(&[1; 16], 2).encrypt(0, &[0; SECTOR_BYTES], &mut sector);
        key.file_cipher(&[1; FILE_SALT_BYTES]).apply(0, &mut file);
        let pseudonym = key.value_cipher("a database").pseudonym(b"a name");
        let derived = [&sector[..8], &file, &pseudonym[..8]].map(hex::encode);
        assert_eq!(key.id().as_str(), "e80eff55f1a8e694");
        assert_eq!(derived, ["14150c76f173e658", "8fc6c6507dce7a1d", "4e18cf503ba1036d"]);
    }
}
