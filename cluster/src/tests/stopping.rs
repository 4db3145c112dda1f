//! A group that stops while commands are in flight.

use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, v1};
use prost::Message;

use super::harness::{leader_of, start_cluster, steady};
use crate::raft::ProposalResult;
use crate::state::command;

const COMMANDS: usize = 64;

/// Other members may have received the commands and can commit them. A caller that considers them refused would repeat
/// them.
#[test]
fn proposals_in_flight_at_a_stop_are_unknown() {
    let members = start_cluster(steady());
    let leading = leader_of(&members, GroupId::DIRECTORY);
    // Without the others the leader commits nothing. It accepts commands until their answers have been missing for a
    // while.
    for (position, member) in members.iter().enumerate() {
        if position != leading {
            member.block_on(async |cluster| {
                cluster.0.node.groups.find(GroupId::DIRECTORY).unwrap().shutdown().await;
            });
        }
    }
    let command = command::new(Body::AdvanceTime(v1::AdvanceTime {}));
    let (given, afterwards) = members[leading].block_on(async |cluster| {
        let group = cluster.0.node.groups.find(GroupId::DIRECTORY).unwrap();
        let mut given = Vec::new();
        for _ in 0..COMMANDS {
            given.push(group.begin_propose(command.encode_to_vec().into()).await);
        }
        group.shutdown().await;
        let outcomes = futures::future::join_all(given.into_iter().map(|pending| pending.outcome())).await;
        (outcomes, group.propose(&command).await)
    });
    let is_unknown = |outcome: &ProposalResult| matches!(outcome, ProposalResult::Unknown);
    assert!(given.iter().all(is_unknown), "INV-IDEMPOTENT: {given:?}");
    assert!(matches!(afterwards, ProposalResult::Stopped(_)), "{afterwards:?}");
}
