//! The methods of [`Cluster`] for namespaces and their settings.

use std::time::Instant;

use hearth_proto::{NamespaceId, Retention, v1};

use crate::cluster::Cluster;
use crate::error::CommandError;

impl Cluster {
    /// Creates or changes a namespace. Returns false if nothing changed.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn put_namespace(
        &self,
        spec: v1::NamespaceSpec,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        self.0.tenancy.put_namespace(spec, deadline).await
    }

    /// Deletes a namespace, and starts purging its blocks. Returns false if there is no namespace with this name.
    ///
    /// # Errors
    /// [`CommandError`]. The default namespace and namespaces with pins cannot be deleted.
    pub async fn delete_namespace(&self, name: &str, deadline: Instant) -> Result<bool, CommandError> {
        self.0.tenancy.delete_namespace(name, deadline).await
    }

    /// The namespace with this name, according to the local control state.
    pub fn find_namespace(&self, name: &str) -> Option<NamespaceId> {
        self.0.tenancy.find_namespace(name)
    }

    /// Returns a namespace's name; `None` if the local control state has no such namespace.
    pub fn namespace_name(&self, namespace: NamespaceId) -> Option<String> {
        self.0.tenancy.namespace_name(namespace)
    }

    /// Every namespace with the number of bytes that it pins, ordered by id, according to the local control state.
    pub fn namespaces(&self) -> Vec<v1::NamespaceUse> {
        self.0.tenancy.namespaces()
    }

    /// The retention for blocks that are put without one, according to the local control state.
    pub fn default_retention(&self, namespace: NamespaceId) -> Retention {
        self.0.tenancy.default_retention(namespace)
    }

    /// The maximum age of a namespace's blocks if it has one, according to the local control state.
    pub fn max_age_ms(&self, namespace: NamespaceId) -> Option<u64> {
        self.0.tenancy.max_age_ms(namespace)
    }
}
