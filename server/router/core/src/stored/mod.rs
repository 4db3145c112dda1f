//! The part of a prompt that is stored in Hearth.
//!
//! Engines store blocks under their own hashes. [`StoredLayout`] recomputes these hashes from a prompt's tokens and returns
//! its keys. The caller looks them up in the directory, and collects the replicas in a [`StoredPrefix`].
//!
//! A wrong key only makes the router predict a miss: engines never use this module's keys.

mod engine_hashes;
mod layout;
mod prefix;

pub use self::engine_hashes::HashedPrompt;
pub use self::layout::{LayoutError, PromptKeys, SeriesBlocks, StoredLayout};
pub use self::prefix::{HeldTokens, StoreSources, StoredPrefix};
