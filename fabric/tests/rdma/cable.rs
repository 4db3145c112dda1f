//! The emulated cable between the two devices, which `tests/lab/guest/cable.sh` creates.

use std::process::Command;

/// A fault of the cable, until this is dropped. It has the network devices whose packets are affected.
pub(crate) struct Cable(&'static [&'static str]);

impl Cable {
    /// Starts a fault in both directions, with these arguments of netem: see tc-netem(8).
    pub(crate) fn with_fault(fault: &[&str]) -> Self {
        Self::with_fault_at(&["va", "vb"], fault)
    }

    /// Starts a fault for the packets that some ends send.
    pub(crate) fn with_fault_at(ends: &'static [&'static str], fault: &[&str]) -> Self {
        for end in ends {
            tc(&[&["qdisc", "replace", "dev", end, "root", "netem", "limit", "100000"], fault].concat());
        }
        Self(ends)
    }
}

impl Drop for Cable {
    fn drop(&mut self) {
        for end in self.0 {
            tc(&["qdisc", "del", "dev", end, "root"]);
        }
    }
}

fn tc(arguments: &[&str]) {
    let status = Command::new("tc").args(arguments).status().expect("the lab has iproute2");
    assert!(status.success(), "tc {arguments:?}");
}
