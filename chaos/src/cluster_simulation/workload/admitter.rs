//! A client that admits the same few nodes repeatedly. Each node must receive the same id every time.

use std::collections::BTreeMap;

use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, v1};

use super::caller::{Caller, pause};
use super::{Clients, command};
use crate::world::world;

/// Number of different nodes.
const UUIDS: u64 = 4;

/// Runs one client until the simulation ends.
pub(super) async fn run(clients: Clients) {
    let mut caller = Caller::new();
    let mut ids: BTreeMap<u64, u64> = BTreeMap::new();
    loop {
        let uuid = world().rng().below(UUIDS);
        let admit = v1::AdmitNode {
            node_uuid: vec![0xa0 + uuid as u8; 16].into(),
            name: format!("admitted-{uuid}"),
            ..Default::default()
        };
        let admit = command(Body::AdmitNode(admit));
        match clients.write(&mut caller, GroupId::CONTROL, admit).await {
            Kind::Admitted(admitted) => {
                let (known, now) = (*ids.entry(uuid).or_insert(admitted.node_id), admitted.node_id);
                if known != now {
                    clients.report_violation(format!(
                        "INV-IDEMPOTENT: one node was admitted as {known} and then as {now}"
                    ));
                }
            }
            // Only this node has the name, so the cluster has mistaken it for another one.
            Kind::Refused(refused) if refused.reason() == v1::RefusalReason::NameTaken => {
                clients.report_violation(format!(
                    "INV-IDEMPOTENT: a known node was refused: {}",
                    refused.detail
                ));
            }
            // The cluster does not exist yet.
            Kind::Refused(_) => {}
            other => clients.report_violation(format!("an admission had the outcome {other:?}")),
        }
        pause(50, 600).await;
    }
}
