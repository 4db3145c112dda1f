//! Communication with the other nodes of the cluster: connections, and announcements of new blocks.

mod announce;
mod announce_cache;
mod block_connections;

pub(crate) use self::announce::{AnnouncedBlocks, Announcer};
pub(crate) use self::block_connections::{BlockPeer, BlockPeers, OwnRails};
