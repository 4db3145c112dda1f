//! Directory partitioning into Raft groups.

mod fingerprint;
mod voters;

pub use self::voters::is_only_voter;
use crate::error::{Classified, ErrorKind};
use crate::limits::DIRECTORY_GROUPS_MAX;
use crate::{BlockKey, GroupId};
pub use fingerprint::Fingerprint;
use fingerprint::hash_key;

/// The number of Raft groups that share a cluster's directory.
///
/// Divides the directory among Raft groups, each of which owns an equal-sized range of block key hashes. The namespace is not
/// part of the hash, so every tenant's blocks spread over all groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(into = "u32", try_from = "u32")]
pub struct DirectoryGroups(u32);

/// A directory group count outside the supported range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a cluster has 1 to {DIRECTORY_GROUPS_MAX} directory groups, not {given}")]
pub struct DirectoryGroupsError {
    /// The number found.
    pub given: u32,
}

impl Classified for DirectoryGroupsError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

impl From<DirectoryGroups> for u32 {
    fn from(groups: DirectoryGroups) -> Self {
        groups.count()
    }
}

impl TryFrom<u32> for DirectoryGroups {
    type Error = DirectoryGroupsError;

    fn try_from(count: u32) -> Result<Self, Self::Error> {
        Self::new(count)
    }
}

impl Default for DirectoryGroups {
    /// Two groups serve 1,000 hosts (`docs/operations/sizing.md`).
    fn default() -> Self {
        Self(2)
    }
}

impl DirectoryGroups {
    /// One group holds the whole directory.
    pub const ONE: Self = Self(1);

    /// Creates a partitioning with `count` groups.
    ///
    /// # Errors
    /// [`DirectoryGroupsError`] for zero and for more than [`DIRECTORY_GROUPS_MAX`].
    pub fn new(count: u32) -> Result<Self, DirectoryGroupsError> {
        if (1..=DIRECTORY_GROUPS_MAX).contains(&count) {
            Ok(Self(count))
        } else {
            Err(DirectoryGroupsError { given: count })
        }
    }

    /// Returns the number of groups.
    pub fn count(self) -> u32 {
        self.0
    }

    /// Returns the group ids, in ascending order.
    pub fn ids(self) -> impl Iterator<Item = GroupId> {
        (0..self.0).map(|position| GroupId(GroupId::DIRECTORY.0 + position))
    }

    /// Returns the position in [`Self::ids`] of the directory group that records the locations for this block key.
    pub fn position_of(self, key: &BlockKey) -> usize {
        // A single group needs no hash.
        if self == Self::ONE {
            return 0;
        }
        self.position_of_hash(hash_key(key))
    }

    /// Returns the position in [`Self::ids`] of the group that holds the block with this fingerprint.
    pub fn position_of_fingerprint(self, fingerprint: &Fingerprint) -> usize {
        self.position_of_hash(fingerprint.words)
    }

    /// Returns the position of the group that owns a hash. The values of the hash's first word are divided into equal-sized
    /// ranges, one for each group.
    fn position_of_hash(self, [first_word, _]: [u64; 2]) -> usize {
        // This computes `first_word * count / 2^64`, which is less than `count`.
        let scaled = u128::from(first_word) * u128::from(self.count());
        (scaled >> u64::BITS) as usize
    }

    /// Returns the directory group that records the locations for this block key.
    pub fn group_of(self, key: &BlockKey) -> GroupId {
        GroupId(GroupId::DIRECTORY.0 + self.position_of(key) as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> BlockKey {
        let mut key = [0; 32];
        key[24..].copy_from_slice(&number.to_be_bytes());
        BlockKey(key)
    }

    #[test]
    fn block_groups_are_stable_across_versions() {
        let groups = DirectoryGroups::new(16).unwrap();
        let found: Vec<u32> = (0..8).map(|number| groups.group_of(&key(number)).0).collect();
        assert_eq!(found, [3, 11, 1, 12, 16, 9, 1, 13]);
        assert_eq!(groups.group_of(&BlockKey([0xff; 32])).0, 10);
        assert_eq!(DirectoryGroups::ONE.group_of(&key(7)), GroupId::DIRECTORY);
    }

    #[test]
    fn sequential_keys_are_spread_evenly() {
        for count in [2, 3, 7, 64] {
            let groups = DirectoryGroups::new(count).unwrap();
            let mut held = vec![0_u32; count as usize];
            for number in 0..64_000 {
                held[groups.position_of(&key(number))] += 1;
            }
            let fair = 64_000 / count;
            assert!(held.iter().all(|held| held.abs_diff(fair) < fair / 5), "{held:?}");
        }
    }

    #[test]
    fn invalid_group_counts_are_refused() {
        for given in [0, DIRECTORY_GROUPS_MAX + 1] {
            assert_eq!(DirectoryGroups::new(given), Err(DirectoryGroupsError { given }));
        }
        let ids: Vec<u32> = DirectoryGroups::new(3).unwrap().ids().map(|id| id.0).collect();
        assert_eq!(ids, [1, 2, 3]);
    }
}
