//! The check of `hearth doctor`: while a fault lasts, it must name the node and the cause.

use std::time::{Duration, Instant};

use anyhow::ensure;
use hearth_tests::hearth_command;
use hearth_workload::Figure;

use crate::driver::checker::{ActiveFault, CheckReport, Checker, Symptom};
use crate::driver::cluster::{FaultCluster, READY_TIMEOUT};

#[derive(Debug, Default)]
pub(super) struct DoctorChecker {
    reported_symptoms: u32,
}

#[tonic::async_trait(?Send)]
impl Checker for DoctorChecker {
    async fn during_fault(&mut self, cluster: &FaultCluster, fault: &ActiveFault) -> anyhow::Result<()> {
        for symptom in &fault.symptoms {
            wait_until_reported(cluster, symptom).await?;
            self.reported_symptoms += 1;
        }
        Ok(())
    }

    async fn finish(self: Box<Self>, _cluster: &FaultCluster) -> anyhow::Result<CheckReport> {
        let figures = vec![Figure::new("symptoms reported", "symptoms", f64::from(self.reported_symptoms))];
        let mut report = CheckReport { figures, ..CheckReport::default() };
        if self.reported_symptoms == 0 {
            report.inconclusive = Some("no fault had a symptom for the doctor".into());
        }
        Ok(report)
    }
}

async fn wait_until_reported(cluster: &FaultCluster, symptom: &Symptom) -> anyhow::Result<()> {
    let Symptom { node, cause } = symptom;
    let until = Instant::now() + READY_TIMEOUT;
    loop {
        let mut doctor = hearth_command(&cluster.seeds());
        doctor.args(["doctor", "--only=cluster", "--deadline-ms=2000"]);
        let output = tokio::task::spawn_blocking(move || doctor.output()).await??;
        let printed = String::from_utf8_lossy(&output.stdout);
        let mut problems =
            printed.lines().filter(|line| line.starts_with("ERROR") || line.starts_with("WARNING"));
        if problems.any(|line| line.contains(node) && line.contains(cause)) {
            return Ok(());
        }
        ensure!(Instant::now() < until, "hearth doctor does not name {node} and {cause:?}:\n{printed}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
