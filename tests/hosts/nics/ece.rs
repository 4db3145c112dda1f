//! Enhanced connection establishment (ECE), with NICs that have it, lack it, or violate it.

use hearth_client::GpuPath;
use hearth_fake_host::{HostKind, Nic, NicActivity, Refusal};

use crate::scenario::{SEED, Scenario, is_write_to_gpu};

#[tokio::test]
async fn connections_use_ece_if_both_nics_have_it_and_the_probe_shows_that() {
    let [mut node_host, mut engine_host] = [1, 2].map(|number| HostKind::RoceRails.describe(number));
    engine_host.nics[1].refusals.push(Refusal::Ece);
    node_host.nics[2].refusals.push(Refusal::Ece);
    node_host.nics[3].refusals.push(Refusal::ValidEce);
    let scenario = Scenario::start_with(node_host, engine_host, &[]).await;

    let uses_ece = |activity| activity == NicActivity::UsesEce { options: Nic::ECE_OPTIONS };
    for gpu in 0..4 {
        let mut worker = scenario.worker(gpu, &[]);
        worker.load_until(SEED, GpuPath::GpuDirect).await;
        assert_eq!(scenario.nics_of(worker.process_id(), is_write_to_gpu), [format!("mlx5_{gpu}")]);
        assert_eq!(scenario.nics_of(worker.process_id(), uses_ece).len(), usize::from(gpu == 0));
    }
    assert_eq!(scenario.nics_of(scenario.node_process_id(), uses_ece), ["mlx5_0"]);

    let mut command = hearth_harness::hearth_command(&scenario.cluster.nodes[0].control_address());
    command.envs(scenario.engine_host.environment()).args(["fabric", "probe", "--blocks=1"]);
    let table = String::from_utf8(command.output().expect("the program starts").stdout).expect("text");
    for text in
        ["mlx5_0 with ECE 0x30000002", "mlx5_1 without ECE", "mlx5_2 without ECE", "mlx5_3 without ECE"]
    {
        assert!(table.contains(text), "{table}");
    }
}
