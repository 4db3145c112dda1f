//! Real nodes and workers on fake hosts with several GPUs and NICs (`fabric/fake-host`): which NIC carries which bytes,
//! and what happens if a NIC refuses or fails.

mod paths;
mod scenario;
mod worker;

use hearth_client::GpuPath;
use hearth_fake_host::{HostKind, NicActivity};

use scenario::{SEED, Scenario};

#[tokio::test]
async fn a_load_crosses_the_nic_of_its_gpu_and_survives_cut_cables() {
    let scenario = Scenario::start(HostKind::B300).await;
    let mut worker = scenario.worker(0, &[]);
    let report = worker.load_until(SEED, GpuPath::GpuDirect).await;
    assert_eq!((report.cpu_bytes, report.gpudirect_problem), (0, None));
    let is_write_to_gpu = |activity| matches!(activity, NicActivity::Received { is_gpu: true, .. });
    assert_eq!(scenario.nics_of(worker.process_id(), is_write_to_gpu), ["mlx5_0"]);
    for nic in &scenario.engine_host.description.nics {
        scenario.engine_host.set_link(&nic.name, false);
    }
    worker.load_until(SEED, GpuPath::Tcp).await;
}
