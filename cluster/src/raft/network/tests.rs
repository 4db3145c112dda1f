//! The lifetime of a stream of appends.

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::v1::raft_server::RaftServer;
use hearth_proto::{ClusterEpoch, GroupId, NodeId, v1};
use openraft::BasicNode;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::RwLock;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::{Server, TcpIncoming};

use super::{Network, Peers};
use crate::raft::group_time::GroupTime;
use crate::raft::state_machine::StateCheck;
use crate::raft::{ControlCopies, RaftService, ReplicatedState};

#[tokio::test]
async fn an_abandoned_stream_takes_no_further_entries() {
    let (group, node, timeout) = (GroupId::CONTROL, NodeId(1), Duration::from_secs(60));
    let control = Arc::new(ControlCopies::new(Arc::new(RwLock::new(ReplicatedState::new(group)))));
    let peers = Peers::new(ClusterEpoch([7; 16]), v1::DataFolder::default(), control, None, timeout);
    let (_, no_groups) = watch::channel(Vec::new());
    let service =
        RaftService::new(peers.clone(), NodeId(2), no_groups, Arc::default(), CancellationToken::new());
    let listener = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let member = BasicNode::new(listener.local_addr().unwrap());
    tokio::spawn(Server::builder().serve_with_incoming(RaftServer::new(service), listener));
    let mut network =
        Network { group, node, peers, time: GroupTime::new(node), state_check: StateCheck::default() };
    let mut client = network.new_client(2, &member).await;

    let (entries, mut unsent) = mpsc::channel(1);
    let input = futures::stream::poll_fn(move |context| unsent.poll_recv(context));
    let results = client.stream_append(input, RPCOption::new(timeout)).await.unwrap();
    assert!(!entries.is_closed());
    drop(results);
    let released = tokio::time::timeout(timeout, entries.closed()).await;
    released.expect("the connection does not keep the input");
}
