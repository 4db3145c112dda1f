//! Queries of a storage node to the directory node that it follows.

use std::time::{Duration, Instant};

use hearth_proto::v1::query_directory_request::Query;
use hearth_proto::{NamespaceId, v1};
use tonic::Request;

use crate::config::PROPOSE_RETRY_MS;
use crate::error::ReadError;
use crate::node::LocalNode;

/// Longest time before its deadline at which a directory node ends a query that waits.
const ANSWER_RESERVE_MAX: Duration = Duration::from_millis(50);

impl LocalNode {
    /// Whether this storage node has tried all directory nodes without an answer since.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.relay.followed.borrow().is_none()
    }

    /// Sends a query until a directory node answers it. If this node has become a directory node in the meantime, it asks
    /// itself.
    ///
    /// # Errors
    /// [`ReadError::NoDirectory`] at the deadline.
    pub(crate) async fn query_directory(
        &self,
        namespace: NamespaceId,
        query: Query,
        deadline: Instant,
    ) -> Result<v1::QueryDirectoryResponse, ReadError> {
        let (mut followed, mut detail) = (self.relay.followed.subscribe(), "none is reachable".to_owned());
        let attempts = async {
            loop {
                let node = self.local_directory().map(|_| self.node_id()).or(*followed.borrow_and_update());
                if let Some(mut client) = node.and_then(|node| self.peers.cluster_client(node, "").ok()) {
                    let timeout = deadline.saturating_duration_since(Instant::now());
                    let mut request = Request::new(v1::QueryDirectoryRequest {
                        epoch: self.epoch().0.to_vec().into(),
                        namespace_id: namespace.0,
                        // The rest of the time is for the answer's way back.
                        timeout_ms: (timeout - (timeout / 8).min(ANSWER_RESERVE_MAX)).as_millis() as u64,
                        query: Some(query.clone()),
                        node_id: self.node_id().0,
                    });
                    request.set_timeout(timeout);
                    detail = "the deadline has passed".into();
                    tokio::select! {
                        answer = client.query_directory(request) => match answer {
                            Ok(answer) => return answer.into_inner(),
                            Err(status) => detail = status.message().to_owned(),
                        },
                        // A stopped directory node does not answer, but its connection stays open.
                        _ = followed.changed() => continue,
                    }
                }
                // A timeout leads to the next attempt too.
                let _ =
                    tokio::time::timeout(Duration::from_millis(PROPOSE_RETRY_MS), followed.changed()).await;
            }
        };
        let answer = tokio::time::timeout_at(deadline.into(), attempts).await;
        answer.map_err(|_| ReadError::NoDirectory { detail })
    }
}
