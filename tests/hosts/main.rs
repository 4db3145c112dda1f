//! Real nodes and workers on fake hosts with several GPUs and NICs (`testkit/fake-host`): which NIC carries which bytes,
//! and what happens if a NIC refuses or fails.

mod bundle;
mod callers;
mod faults;
mod guide;
mod local_node;
mod nics;
mod paths;
mod scenario;
mod settings;
mod worker;
