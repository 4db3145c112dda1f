//! Encryption at rest: the operator's keys, the data key of a folder, and the ciphers for its files.
//!
//! ```text
//! encryption keys       from a file or a command; only in memory
//!   └─ wrap the data key        random, one for each data folder; stored wrapped
//!        ├─ SectorCipher        slabs                AES-256-XTS
//!        ├─ ValueCipher         values in RocksDB    XAES-256-GCM
//!        └─ FileCipher          snapshot files       AES-256-CTR
//! ```
//!
//! Each cipher has a key of its own, which is derived from the data key. Changing the operator's key therefore changes a
//! few bytes of the folder, and no block is written again.
//!
//! Encryption hides the content of a disk that is stolen, returned or discarded. It does not detect all changes of the
//! encrypted bytes: only values in RocksDB are authenticated.
//!
//! The crates that own the files use the ciphers. This crate reads no file except that of the operator's keys.

mod ciphers;
mod data_key;
mod encryption_keys;

pub use ciphers::{DecryptError, FILE_SALT_BYTES, FileCipher, SectorCipher, ValueCipher};
pub use data_key::{DataKey, UnwrapError, WrappedDataKey};
pub use encryption_keys::{EncryptionKeys, KeyError, KeyId, KeySource};

/// Length of every key.
const KEY_BYTES: usize = 32;
