//! Cache usage per namespace, for `status` and `namespace list`.

use futures::{StreamExt, stream};
use hearth_client::{Client, ClientConfig};
use hearth_proto::v1;
use hearth_server::NamespaceTotals;
use hearth_text::size;

/// Maximum number of nodes that are asked concurrently. Each takes a connection, and a shell often allows 1,024 files.
pub(super) const NODES_IN_FLIGHT_MAX: usize = 128;

/// The titles of [`usage_cells`]. Tenants do not receive the last column.
const USAGE_HEADER: [&str; 7] =
    ["NAMESPACE", "HOST USED", "NVME USED", "HITS", "WRITTEN", "EVICTED", "DISPLACED OTHERS"];

/// The usage of namespaces in the whole cluster.
pub(crate) struct ClusterUsage {
    /// The largest first.
    pub(crate) totals: Vec<NamespaceTotals>,
    /// The names of the members whose usage is missing from the totals.
    pub(crate) missing_nodes: Vec<String>,
}

impl ClusterUsage {
    /// Asks all nodes that are not down for their usage, and adds it up for each of the `namespaces`.
    pub(crate) async fn read(client: &Client, namespaces: &[v1::NamespaceUse]) -> anyhow::Result<Self> {
        let listed = client.admin().nodes().await?;
        let members = listed.nodes.into_iter().filter(v1::Node::is_expected);
        let (down, running): (Vec<_>, Vec<_>) = members.partition(|node| node.state() == v1::NodeState::Down);
        let mut missing_nodes: Vec<String> = down.into_iter().map(|node| node.name).collect();

        let calls = stream::iter(running).map(async |node| (client.admin().node_status(&node).await, node));
        let mut responses = calls.buffer_unordered(NODES_IN_FLIGHT_MAX);
        let mut statuses = Vec::new();
        while let Some((response, node)) = responses.next().await {
            match response {
                Ok(status) => statuses.push(status),
                Err(_) => missing_nodes.push(node.name),
            }
        }
        missing_nodes.sort();
        Ok(Self { totals: NamespaceTotals::of(namespaces, &statuses), missing_nodes })
    }
}

/// Returns the usage table's header and rows, with the columns that the client may read.
pub(crate) fn usage_table<'a>(
    client: &Client,
    namespaces: impl Iterator<Item = &'a NamespaceTotals>,
) -> (&'static [&'static str], Vec<Vec<String>>) {
    let column_count = USAGE_HEADER.len() - usize::from(is_tenant(client.config()));
    let rows = namespaces.map(|namespace| usage_cells(namespace)[..column_count].to_vec());
    (&USAGE_HEADER[..column_count], rows.collect())
}

fn usage_cells(namespace: &NamespaceTotals) -> Vec<String> {
    let usage = &namespace.usage;
    let sizes = [
        usage.host_bytes,
        usage.nvme_bytes,
        usage.hit_bytes,
        usage.put_bytes,
        usage.evicted_bytes,
        usage.displaced_bytes,
    ];
    let mut cells = vec![namespace.name.clone()];
    cells.extend(sizes.map(size::format));
    cells
}

/// Whether a client has the certificate of a namespace. Nodes then report only that namespace to it.
pub(crate) fn is_tenant(config: &ClientConfig) -> bool {
    config.tls.as_ref().is_some_and(|tls| tls.role().namespace().is_some())
}
