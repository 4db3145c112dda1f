//! The methods of [`Cluster`] for registered engines and their layouts.

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::v1::command::Body;
use hearth_proto::{NamespaceId, v1};

use crate::cluster::Cluster;
use crate::error::CommandError;

impl Cluster {
    /// Registers an engine, whose KV events the router then follows. Registering the same engine again means that it
    /// has restarted.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn put_engine(&self, engine: v1::Engine, deadline: Instant) -> Result<(), CommandError> {
        let put = v1::PutEngine { engine: Some(engine) };
        self.0.node.proposer.change_control(Body::PutEngine(put), deadline).await?;
        Ok(())
    }

    /// Unregisters an engine. Returns false if it was not registered.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn remove_engine(&self, engine: v1::Engine, deadline: Instant) -> Result<bool, CommandError> {
        let remove = v1::RemoveEngine { engine: Some(engine) };
        self.0.node.proposer.change_control(Body::RemoveEngine(remove), deadline).await
    }

    /// Returns the engine list revision and the registered engines, according to the local control state. Returns `None` if
    /// the revision is still `known_revision`, so that a caller that polls does not copy an unchanged list.
    pub fn engines(&self, known_revision: u64) -> Option<(u64, Vec<v1::Engine>)> {
        let control = self.0.node.control.read();
        let revision = control.engine_revision();
        if revision == known_revision {
            return None;
        }
        let engines = control.engines().all().cloned().collect();
        Some((revision, engines))
    }

    /// Registers an engine layout, or renews its registration.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn put_layout(&self, record: v1::LayoutRecord, deadline: Instant) -> Result<(), CommandError> {
        self.0.node.proposer.change_control(Body::PutLayout(record), deadline).await?;
        Ok(())
    }

    /// The registered layout with this id, according to the local control state.
    pub fn layout(&self, namespace: NamespaceId, id: &[u8; 16]) -> Option<Arc<v1::LayoutRecord>> {
        self.0.node.control.read().layouts().find(namespace, id).cloned()
    }

    /// A namespace's registered layouts, according to the local control state.
    pub fn layouts(&self, namespace: NamespaceId) -> Vec<Arc<v1::LayoutRecord>> {
        self.0.node.control.read().layouts().of_namespace(namespace).cloned().collect()
    }
}
