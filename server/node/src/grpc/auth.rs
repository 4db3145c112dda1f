//! Authorization of gRPC calls.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use hearth_daemon::http::HttpPeer;
use hearth_service_common::grpc::request::{AllNamespaces, CallerAddress, CallerNamespace};
use hearth_service_common::grpc::status::refused;
use tonic::metadata::MetadataMap;

use crate::callers::{AccessControl, AccessError};

/// Middleware that refuses calls that are meant for another cluster (INV-MEMBER). It then identifies the caller, and
/// refuses calls to which its role has no access (INV-TENANT).
pub(crate) async fn authorize(
    State(access): State<AccessControl>,
    mut request: Request,
    next: Next,
) -> Response {
    if let Some(cluster) = access.cluster_label() {
        // The check needs the headers as gRPC metadata. Moving them there and back avoids a copy.
        let metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        if let Err(refusal) = cluster.check_call(&metadata) {
            return refusal.into_http();
        }
        *request.headers_mut() = metadata.into_headers();
    }

    let namespace = match access.check(&request) {
        Ok(namespace) => namespace,
        Err(AccessError { reason: Some(reason), detail }) => return refused(reason, detail).into_http(),
        Err(AccessError { reason: None, detail }) => return tonic::Status::unavailable(detail).into_http(),
    };
    request.extensions_mut().insert(CallerNamespace(namespace));
    if access.covers_all_namespaces(&request) {
        request.extensions_mut().insert(AllNamespaces);
    }
    if let Some(peer) = request.extensions().get::<HttpPeer>() {
        let address = CallerAddress(peer.address.ip());
        request.extensions_mut().insert(address);
    }
    next.run(request).await
}

/// Returns the name of the namespace in the caller's certificate, which may be the default namespace. `None` for the other
/// roles, without TLS, and for a call from within this process.
pub(super) fn tenant_of<T>(request: &tonic::Request<T>) -> Option<&str> {
    let certificate = request.extensions().get::<HttpPeer>()?.certificate.as_ref()?;
    certificate.role().ok()?.namespace()
}
