//! Access control for calls. Each call belongs to a group, and a role has access to some groups. A call without a group is
//! refused, so a new one needs a rule here.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use axum::extract::Request;
use hearth_cluster::Cluster;
use hearth_daemon::http::HttpPeer;
use hearth_proto::v1::RefusalReason;
use hearth_proto::{ClusterLabel, NamespaceId};
use hearth_tls::CertificateRole;

/// Calls with the same rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallGroup {
    /// Health, metrics and version.
    Public,
    /// The list of nodes, which every client needs, their status, the policy, the namespaces and their purge epochs. A
    /// tenant receives only its own part.
    Nodes,
    /// Blocks and layouts of the caller's namespace.
    Blocks,
    /// The worker and served-model lists for the caller's namespace, which reveal no prompt.
    Workers,
    /// Calls that steer requests, or reveal whether a prompt is cached: lookups, placements, hints, reports and dumps.
    Routing,
    /// The secret from which gateways derive the cache salts of their tenants.
    Salts,
    /// Status and settings of the cluster.
    Status,
    /// Cluster changes. Each such call is logged with its caller.
    Operation,
    /// Messages between nodes.
    Membership,
}

use CallGroup::{Blocks, Membership, Nodes, Operation, Public, Routing as Router, Salts, Status, Workers};

/// The group for each gRPC method and HTTP path.
pub(crate) const CALLS: [(&str, CallGroup); 99] = [
    ("/hearth.v1.Admin/ReadStatus", Nodes),
    ("/hearth.v1.Announce/AnnounceBlocks", Membership),
    ("/hearth.v1.Claims/ClaimBlock", Blocks),
    ("/hearth.v1.Claims/ReleaseClaim", Blocks),
    ("/hearth.v1.Claims/RenewClaim", Blocks),
    ("/hearth.v1.Claims/WatchClaim", Blocks),
    ("/hearth.v1.Cluster/AdmitResync", Membership),
    ("/hearth.v1.Cluster/FollowControl", Membership),
    ("/hearth.v1.Cluster/JoinCluster", Membership),
    ("/hearth.v1.Cluster/ProbeLink", Membership),
    ("/hearth.v1.Cluster/ProposeCommand", Membership),
    ("/hearth.v1.Cluster/ProposeCommandsInOrder", Membership),
    ("/hearth.v1.Cluster/QueryDirectory", Membership),
    ("/hearth.v1.Cluster/ReadIndex", Membership),
    ("/hearth.v1.Cluster/SendHeartbeat", Membership),
    ("/hearth.v1.Directory/ListNodes", Nodes),
    ("/hearth.v1.Directory/LookupBlocks", Blocks),
    ("/hearth.v1.Discovery/IntroduceNode", Membership),
    ("/hearth.v1.Operate/CountUnreportedBlocks", Status),
    ("/hearth.v1.Operate/DeclareDestroyed", Operation),
    ("/hearth.v1.Operate/DeleteNamespace", Operation),
    ("/hearth.v1.Operate/DrainNode", Operation),
    ("/hearth.v1.Operate/FinalizeVersion", Operation),
    ("/hearth.v1.Operate/ListNamespaces", Nodes),
    ("/hearth.v1.Operate/ListPurges", Status),
    ("/hearth.v1.Operate/PutNamespace", Operation),
    ("/hearth.v1.Operate/PutPolicy", Operation),
    ("/hearth.v1.Operate/ReadDirectory", Status),
    ("/hearth.v1.Operate/ReadPolicy", Nodes),
    ("/hearth.v1.Operate/ReadProgress", Status),
    ("/hearth.v1.Operate/ReadSaltSecret", Salts),
    ("/hearth.v1.Operate/RemoveNode", Operation),
    ("/hearth.v1.Operate/ResizeDirectory", Operation),
    ("/hearth.v1.Operate/StartPurge", Operation),
    ("/hearth.v1.Operate/UndrainNode", Operation),
    ("/hearth.v1.Pool/CopyPopularBlocks", Membership),
    ("/hearth.v1.Pool/ReportSpace", Membership),
    ("/hearth.v1.Pool/UpdateRanks", Membership),
    ("/hearth.v1.Pool/WithdrawCopies", Membership),
    ("/hearth.v1.Raft/AppendEntries", Membership),
    ("/hearth.v1.Raft/InstallSnapshot", Membership),
    ("/hearth.v1.Raft/ReadSnapshotOffset", Membership),
    ("/hearth.v1.Raft/RequestPreVote", Membership),
    ("/hearth.v1.Raft/RequestVote", Membership),
    ("/hearth.v1.Raft/StreamEntries", Membership),
    ("/hearth.v1.Raft/TransferLeader", Membership),
    ("/hearth.v1.Retention/ListPins", Blocks),
    ("/hearth.v1.Retention/PinBlocks", Blocks),
    ("/hearth.v1.Retention/PrefetchBlocks", Blocks),
    ("/hearth.v1.Retention/FetchBlocks", Blocks),
    ("/hearth.v1.Retention/UnpinBlocks", Blocks),
    ("/hearth.v1.StatusRelay/ListStatuses", Membership),
    ("/hearth.v1.StatusRelay/ReportStatus", Membership),
    ("/hearth.router.v1.Engines/ListLayouts", Blocks),
    ("/hearth.router.v1.Engines/GetEpochs", Nodes),
    ("/hearth.router.v1.Engines/ListModels", Workers),
    ("/hearth.router.v1.Engines/ReportEngine", Blocks),
    ("/hearth.router.v1.Router/ExplainMiss", Router),
    ("/hearth.router.v1.Router/HintPrompt", Router),
    ("/hearth.router.v1.Router/LookupPrefix", Router),
    ("/hearth.router.v1.Router/PlacePrompt", Router),
    ("/hearth.router.v1.Router/ReportCompletion", Router),
    ("/hearth.router.v1.Router/ReportMeasurements", Router),
    ("/hearth.router.nodes.v1.RouterNodes/ForwardEngineReport", Membership),
    ("/hearth.router.nodes.v1.RouterNodes/ForwardHttp", Membership),
    ("/hearth.router.nodes.v1.RouterNodes/ListEvictions", Membership),
    ("/livez", Public),
    ("/readyz", Public),
    ("/health", Public),
    ("/metrics", Public),
    ("/version", Public),
    ("/openapi.json", Public),
    ("/", Status),
    ("/console/chart.js", Status),
    ("/console/cluster.js", Status),
    ("/console/elements.js", Status),
    ("/console/engines.js", Status),
    ("/console/explain", Status),
    ("/console/main.js", Status),
    ("/console/numbers.js", Status),
    ("/console/problems.js", Status),
    ("/console/router", Status),
    ("/console/routing.js", Status),
    ("/console/sections.js", Status),
    ("/console/status", Status),
    ("/console/style.css", Status),
    ("/dump", Router),
    ("/log-level", Operation),
    ("/query", Router),
    ("/query_by_hash", Router),
    ("/register", Operation),
    ("/unregister", Operation),
    ("/v1/complete", Router),
    ("/v1/explain", Router),
    ("/v1/hint", Router),
    ("/v1/lookup", Router),
    ("/v1/place", Router),
    ("/v1/report", Router),
    ("/workers", Workers),
];

/// Returns the [`CALLS`] entry that equals `path`, if it is a client call about blocks or placements. Only these calls are
/// traced, and a span name must be a static string.
pub(crate) fn client_call(path: &str) -> Option<&'static str> {
    let (call, _) = CALLS.iter().find(|(call, group)| matches!(group, Blocks | Router) && *call == path)?;
    Some(call)
}

/// Returns the group of a call; `None` if the call has no rule.
fn group_of(path: &str) -> Option<CallGroup> {
    let (_, group) = CALLS.iter().find(|(call, _)| *call == path)?;
    Some(*group)
}

/// Returns whether only nodes may use a call.
pub(crate) fn is_node_call(path: &str) -> bool {
    CALLS.contains(&(path, Membership))
}

/// Returns whether a call can change the cluster.
pub(super) fn is_operation(path: &str) -> bool {
    CALLS.contains(&(path, Operation))
}

/// Returns whether a role has access to a group of calls. `None` is a caller without a certificate, or with one that names
/// no role.
pub(crate) fn has_access(role: Option<&CertificateRole>, group: CallGroup) -> bool {
    match role {
        None => group == Public,
        Some(CertificateRole::Node) => true,
        Some(CertificateRole::Operator) => group != Membership,
        Some(CertificateRole::Router) => matches!(group, Public | Nodes | Workers | Router | Salts | Status),
        Some(CertificateRole::Reader) => matches!(group, Public | Nodes | Workers | Status),
        Some(CertificateRole::TenantRouter(_)) => matches!(group, Public | Nodes | Workers | Router | Salts),
        Some(CertificateRole::Tenant(_)) => matches!(group, Public | Nodes | Blocks | Workers | Router),
    }
}

/// Returns whether a role may name any namespace in calls from `group`. All other callers use their certificate's namespace.
fn may_name_namespace(role: &CertificateRole, group: CallGroup) -> bool {
    match role {
        CertificateRole::Node | CertificateRole::Operator => true,
        CertificateRole::Reader => group != Router,
        CertificateRole::Router | CertificateRole::TenantRouter(_) | CertificateRole::Tenant(_) => false,
    }
}

/// Returns the namespace that a request names in its header.
fn named_namespace(request: &Request) -> Option<Cow<'_, str>> {
    let header = request.headers().get(NamespaceId::HEADER)?;
    Some(String::from_utf8_lossy(header.as_bytes()))
}

/// Names the roles that a refused caller can use for a group of calls, the least privileged first.
fn roles_for(group: CallGroup) -> String {
    let roles = [CertificateRole::Reader, CertificateRole::Router, CertificateRole::Operator];
    let allowed: Vec<&str> =
        roles.iter().filter(|role| has_access(Some(role), group)).map(CertificateRole::name).collect();
    match group {
        Membership => "node".into(),
        Blocks => "namespace/NAME".into(),
        _ => allowed.join(" or "),
    }
}

/// Decides about calls. Clones share the cluster, which is known once the node belongs to one.
#[derive(Clone, Default)]
pub(crate) struct AccessControl {
    cluster: Arc<OnceLock<Cluster>>,
}

/// A refused call.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{detail}")]
pub(crate) struct AccessError {
    /// The machine-readable reason; `None` if this node cannot decide yet, so that the caller tries another node.
    pub(crate) reason: Option<RefusalReason>,
    /// The reason and the fix for people.
    pub(crate) detail: String,
}

impl AccessError {
    fn not_allowed(detail: impl ToString) -> Self {
        Self { reason: Some(RefusalReason::NotAllowed), detail: detail.to_string() }
    }
}

impl AccessControl {
    /// Sets the cluster, which knows the namespaces.
    pub(crate) fn set_cluster(&self, cluster: &Cluster) {
        // A node opens its cluster once.
        let _ = self.cluster.set(cluster.clone());
    }

    /// Returns the cluster of this node, once it has one.
    pub(crate) fn cluster_label(&self) -> Option<ClusterLabel> {
        self.cluster.get().map(Cluster::label)
    }

    /// Checks that the caller of a request has access to the requested path, and returns the namespace in which the call
    /// works: that of a tenant's certificate, the one that an operator names, or else the default namespace.
    ///
    /// # Errors
    /// [`AccessError`]: the caller has no access, or the namespace does not exist.
    pub(crate) fn check(&self, request: &Request) -> Result<NamespaceId, AccessError> {
        let Some(peer) = request.extensions().get::<HttpPeer>() else {
            return Err(AccessError::not_allowed("the caller is unknown"));
        };
        let named = named_namespace(request);
        // Without TLS no caller has an identity, and every caller has all permissions.
        if !peer.has_tls {
            return self.find_namespace(named.as_deref());
        }
        let path = request.uri().path();
        let group = group_of(path);
        if group == Some(Public) {
            return Ok(NamespaceId::DEFAULT);
        }

        let Some(role) = self.role(peer)? else {
            return Err(AccessError::not_allowed(
                "this call requires a certificate of this cluster; set --tls-dir",
            ));
        };
        let Some(group) = group else {
            return Err(AccessError::not_allowed(format!("there is no call {path:?}")));
        };
        if !has_access(Some(&role), group) && !self.has_access_until_finalized(&role, group) {
            let name =
                if matches!(role, CertificateRole::TenantRouter(_)) { "router/NAME" } else { role.name() };
            let needed_role = roles_for(group);
            return Err(AccessError::not_allowed(format!(
                "a certificate with the role {name} has no access to {path}; use one with the role {needed_role}"
            )));
        }

        let Some(named) = named else { return self.find_namespace(role.tenant()) };
        let own_name = role.tenant().unwrap_or(NamespaceId::DEFAULT_NAME);
        // This check comes first, so that the refusal does not reveal whether the namespace exists (INV-TENANT).
        if named != own_name && !may_name_namespace(&role, group) {
            return Err(AccessError::not_allowed(format!(
                "this certificate works only in the namespace {own_name:?}; name no other one, or use the certificate \
                 of an operator"
            )));
        }
        self.find_namespace(Some(&named))
    }

    /// Whether the lists that an accepted call returns cover all namespaces. That needs access to the cluster's status, and
    /// the call must name no namespace.
    pub(crate) fn covers_all_namespaces(&self, request: &Request) -> bool {
        let peer = request.extensions().get::<HttpPeer>();
        named_namespace(request).is_none() && peer.is_some_and(|peer| self.may_read_names(peer))
    }

    /// Whether a role keeps the access it had in 0.1.0. Nodes on that release refuse the role `router`, so gateways need
    /// their `reader` certificates until all nodes are upgraded (INV-WIRE).
    fn has_access_until_finalized(&self, role: &CertificateRole, group: CallGroup) -> bool {
        *role == CertificateRole::Reader
            && group == Router
            && self.cluster.get().is_some_and(Cluster::admits_first_release)
    }

    /// Returns the namespace whose blocks the owner of a certificate can access.
    ///
    /// # Errors
    /// [`AccessError`]: it has no access to blocks, or the namespace does not exist.
    pub(crate) fn block_namespace(&self, role: &CertificateRole) -> Result<NamespaceId, AccessError> {
        if !has_access(Some(role), Blocks) {
            return Err(AccessError::not_allowed(format!(
                "a certificate with the role {} has no access to blocks; use one with hearth://namespace/NAME",
                role.name()
            )));
        }
        self.find_namespace(role.tenant())
    }

    /// Returns the namespace with this name, and the default namespace for no name. A node without a cluster knows only the
    /// default namespace, and serves none of its data.
    fn find_namespace(&self, name: Option<&str>) -> Result<NamespaceId, AccessError> {
        let Some(name) = name else { return Ok(NamespaceId::DEFAULT) };
        let Some(cluster) = self.cluster.get() else { return Ok(NamespaceId::DEFAULT) };
        if let Some(namespace) = cluster.find_namespace(name) {
            return Ok(namespace);
        }

        // A gateway erases all its conversations when it learns that its namespace is deleted.
        if !cluster.knows_earlier_purges() || cluster.is_detached() {
            let detail = format!(
                "this node does not know the namespace {name:?}, and is not up to date with its cluster; use another node"
            );
            return Err(AccessError { reason: None, detail });
        }
        let detail = format!(
            "namespace {name:?} does not exist; an operator can create it with `hearth namespace put {name}`"
        );
        Err(AccessError { reason: Some(RefusalReason::UnknownNamespace), detail })
    }

    /// Whether the caller may read the names of models and tenants in the metrics. With TLS, that needs a role with
    /// access to the cluster's status.
    pub(crate) fn may_read_names(&self, peer: &HttpPeer) -> bool {
        if !peer.has_tls {
            return true;
        }
        let Ok(role) = self.role(peer) else { return false };
        has_access(role.as_ref(), Status)
    }

    /// Returns the role of a peer; `None` without a certificate.
    ///
    /// # Errors
    /// [`AccessError`]: the certificate names no role.
    fn role(&self, peer: &HttpPeer) -> Result<Option<CertificateRole>, AccessError> {
        let Some(certificate) = &peer.certificate else { return Ok(None) };
        let role = certificate.role().map_err(AccessError::not_allowed)?;
        Ok(Some(role.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_have_no_more_access_than_they_need() {
        let groups = [Public, Nodes, Blocks, Workers, Router, Salts, Status, Operation, Membership];
        let tenant = |name: &str| CertificateRole::Tenant(name.into());
        for (role, expected) in [
            (None, &groups[..1]),
            (Some(CertificateRole::Node), &groups[..]),
            (Some(CertificateRole::Operator), &groups[..8]),
            (Some(CertificateRole::Router), &[Public, Nodes, Workers, Router, Salts, Status]),
            (Some(CertificateRole::Reader), &[Public, Nodes, Workers, Status]),
            (Some(tenant("default")), &[Public, Nodes, Blocks, Workers, Router]),
            (Some(tenant("a")), &[Public, Nodes, Blocks, Workers, Router]),
            (Some(CertificateRole::TenantRouter("a".into())), &[Public, Nodes, Workers, Router, Salts]),
        ] {
            let allowed: Vec<CallGroup> =
                groups.into_iter().filter(|group| has_access(role.as_ref(), *group)).collect();
            assert_eq!(allowed, expected, "{role:?}");
        }
    }
}
