//! Descriptions of hosts with GPUs and RDMA devices, for the fake CUDA driver and the fake verbs library.
//!
//! A test adds hosts to a [`FakeFabric`], and starts each process with the [environment](FakeHost::environment) of its host.
//! That process then sees the host's devices in sysfs, in the network interface list, and in both libraries. The fabric
//! records what each NIC does as a [`NicEvent`]. No privileges are required.
//!
//! ```no_run
//! use hearth_fake_host::{FakeFabric, HostKind};
//!
//! let fabric = FakeFabric::default();
//! let host = fabric.add_host("first", HostKind::RoceRails.describe(1));
//! std::process::Command::new("hearthd").envs(host.environment()).status()?;
//! println!("{:?}", fabric.events());
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! This crate is for tests only. Its functions panic if the temporary directory cannot be used.

mod description;
mod fabric;
mod kinds;
mod libraries;
mod sysfs;

pub use description::{HostDescription, Link, Nic, PciDevice, Refusal};
pub use fabric::{FakeFabric, FakeHost, NicActivity, NicEvent, WriteFault};
pub use kinds::HostKind;
pub use libraries::library_path;
