//! The part of a prompt that is stored in Hearth.
//!
//! Engines store blocks under their own hashes. [`StoredLayout`] repeats these hashes from the tokens of a prompt and
//! returns its keys. The caller looks them up in the directory, and collects the replicas in a [`StoredPrefix`].
//!
//! A wrong key is only a miss in the router's prediction: engines never use the keys of this module.

mod engine_hashes;
mod layout;
mod prefix;

pub use self::engine_hashes::HashedPrompt;
pub use self::layout::{LayoutError, PromptKeys, SeriesBlocks, StoredLayout};
pub use self::prefix::{HeldTokens, StoreSources, StoredPrefix};
