//! The Events service, through which engines name their blocks.

use hearth_proto::v1::events_server::Events as EventsRpc;
use hearth_proto::{NamespaceId, v1};
use tonic::{Request, Response, Status};

use super::EventPublisher;
use super::block_names::BlockNames;
use super::publisher::PublisherCommand;
use crate::grpc::auth::namespace_of;

/// The service. `None` if this node does not publish KV events.
pub(crate) struct EventsService(pub(crate) Option<EventPublisher>);

#[tonic::async_trait]
impl EventsRpc for EventsService {
    async fn name_blocks(
        &self,
        request: Request<v1::NameBlocksRequest>,
    ) -> Result<Response<v1::NameBlocksResponse>, Status> {
        let Some(events) = &self.0 else {
            return Ok(Response::new(v1::NameBlocksResponse { publishes: false }));
        };
        let namespace = namespace_of(&request);
        if namespace != NamespaceId::DEFAULT {
            // Subscribers show no certificate and receive all events, so only the default namespace is
            // published (INV-TENANT).
            return Ok(Response::new(v1::NameBlocksResponse { publishes: false }));
        }
        let names = BlockNames::from_request(namespace, request.into_inner())?;
        let sent = events.commands.send(PublisherCommand::AddNames(names)).await;
        sent.map_err(|_| Status::unavailable("this node is stopping; use another node"))?;
        Ok(Response::new(v1::NameBlocksResponse { publishes: true }))
    }
}
