//! The `hearth doctor` check: while a fault lasts, the doctor must name the node and the cause.

use std::time::Instant;

use anyhow::ensure;
use hearth_harness::hearth_command;
use hearth_workload::Figure;

use crate::driver::checker::{ActiveFault, COSTLY_POLL_INTERVAL, CheckReport, Checker, Symptom};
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

/// Runs `hearth doctor` repeatedly until one of its errors or warnings describes `symptom`. Fails after [`READY_TIMEOUT`].
async fn wait_until_reported(cluster: &FaultCluster, symptom: &Symptom) -> anyhow::Result<()> {
    let Symptom { node, cause } = symptom;
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let printed = run_doctor(cluster).await?;
        if printed.lines().any(|line| describes(line, symptom)) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "hearth doctor does not name {node} and {cause:?}:\n{printed}");
        tokio::time::sleep(COSTLY_POLL_INTERVAL).await;
    }
}

/// Returns what `hearth doctor` prints about the cluster, whatever its exit status.
async fn run_doctor(cluster: &FaultCluster) -> anyhow::Result<String> {
    let mut doctor = hearth_command(&cluster.seeds());
    doctor.args(["doctor", "--only=cluster", "--deadline-ms=2000"]);
    let output = tokio::task::spawn_blocking(move || doctor.output()).await??;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Whether a line of the doctor is an error or a warning with the node and the cause of a symptom.
fn describes(line: &str, symptom: &Symptom) -> bool {
    let is_problem = line.starts_with("ERROR") || line.starts_with("WARNING");
    is_problem && line.contains(&symptom.node) && line.contains(symptom.cause)
}
