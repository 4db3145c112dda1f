//! A client that admits the same few nodes repeatedly. Each node must receive the same id every time.

use std::collections::BTreeMap;

use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, v1};

use super::caller::{Caller, sleep_between_ms};
use super::{Clients, command};
use crate::world::world;

/// Number of different nodes.
const UUIDS: u64 = 4;

/// Admits random ones of [`UUIDS`] nodes until the simulation ends. Reports a violation if a node receives another id than
/// at its first admission, or is refused because of its own name.
pub(super) async fn run(clients: Clients) {
    let mut caller = Caller::new();
    let mut first_id_by_uuid: BTreeMap<u64, u64> = BTreeMap::new();
    loop {
        let uuid = world().rng().below(UUIDS);
        let admit = v1::AdmitNode {
            node_uuid: vec![0xa0 + uuid as u8; 16].into(),
            name: format!("admitted-{uuid}"),
            ..Default::default()
        };
        let outcome = clients.write(&mut caller, GroupId::CONTROL, command(Body::AdmitNode(admit))).await;

        match outcome {
            Kind::Admitted(admitted) => {
                let node_id = admitted.node_id;
                let first_id = *first_id_by_uuid.entry(uuid).or_insert(node_id);
                if node_id != first_id {
                    clients.report_violation(format!(
                        "INV-IDEMPOTENT: one node was admitted as {first_id} and then as {node_id}"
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
        sleep_between_ms(50, 600).await;
    }
}
