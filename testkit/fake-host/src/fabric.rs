//! Hosts whose NICs are connected, as files that all their processes share.
//!
//! ```text
//! events.jsonl          one `NicEvent` in each line
//! hosts/NAME/host.json  the description
//! hosts/NAME/sys        the host's part of sysfs
//! hosts/NAME/dev        the device files of its NICs
//! hosts/NAME/lib        the fake verbs library under the names of the real ones
//! ```

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::description::{HostDescription, Nic};
use crate::sysfs;

/// The environment variable that names the directory for a process's host.
const HOST_VARIABLE: &str = "HEARTH_FAKE_HOST";
const EVENTS_FILE: &str = "events.jsonl";
const DESCRIPTION_FILE: &str = "host.json";
const WRITE_FAULT_FILE: &str = "write-fault.json";
/// Exists while the firmware of the NICs is stalled.
const STALL_FILE: &str = "stalled";

/// A network of fake hosts. Dropping it deletes their files.
pub struct FakeFabric {
    folder: TempDir,
}

/// A host of a [`FakeFabric`].
#[derive(Clone, Debug)]
pub struct FakeHost {
    folder: PathBuf,
    /// The devices of the host.
    pub description: HostDescription,
}

/// An operation that a NIC performed for a process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NicEvent {
    /// The name of the host.
    pub host: String,
    /// The process that owns the memory or the queue pair.
    pub process_id: u32,
    /// The name of the NIC.
    pub nic: String,
    /// The operation.
    pub activity: NicActivity,
}

/// The kinds of [`NicEvent`]. `is_gpu` indicates GPU memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum NicActivity {
    /// The NIC has registered memory.
    Registered { bytes: u64, is_gpu: bool },
    /// The NIC has refused to register memory.
    Refused { bytes: u64, is_gpu: bool },
    /// A queue pair was created.
    QueuePairCreated,
    /// A queue pair was destroyed.
    QueuePairDestroyed,
    /// The application has allowed the peer of a queue pair to access memory.
    OpenedToPeer,
    /// A connection was established, whose packets have this class and level.
    Connected { traffic_class: u8, service_level: u8 },
    /// A queue pair has become ready to receive with these options of enhanced connection establishment.
    UsesEce { options: u32 },
    /// The NIC has sent memory of its host, for an own RDMA write or a peer's RDMA read. Messages are not recorded.
    Sent { bytes: u64 },
    /// The NIC has written to memory of its host, for a peer's RDMA write or an own RDMA read.
    Received { bytes: u64, is_gpu: bool },
}

/// What happens to the RDMA writes that arrive at a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteFault {
    /// Each write to the memory of a GPU has a flipped bit.
    CorruptsGpuMemory,
    /// Each write has a flipped bit.
    CorruptsAllMemory,
    /// Each write to GPU memory fails, which closes its connection.
    RefusesGpuMemory,
}

impl FakeFabric {
    /// Adds a host to the fabric, and writes its description and its sysfs files. Panics unless the running test depends on
    /// `hearth-fake-verbs`.
    pub fn add_host(&self, name: &str, description: HostDescription) -> FakeHost {
        let host = FakeHost { folder: self.folder.path().join("hosts").join(name), description };
        sysfs::write_host(&host.sysfs(), &host.description);
        fs::write(host.connection_manager_file(), "").expect("the temporary folder is writable");

        let library = crate::libraries::library_path("libhearth_fake_verbs.so");
        for library_name in ["libibverbs.so.1", "librdmacm.so.1"] {
            sysfs::link(&host.folder.join("lib").join(library_name), &library);
        }

        // The file is renamed into place, because running processes of other hosts must not read a part of it.
        let draft = host.folder.join("draft");
        let text = serde_json::to_vec(&host.description).expect("a description is valid JSON");
        fs::write(&draft, text).expect("the temporary folder is writable");
        fs::rename(draft, host.folder.join(DESCRIPTION_FILE)).expect("the temporary folder is writable");
        host
    }

    /// Returns all NIC events so far, oldest first.
    pub fn events(&self) -> Vec<NicEvent> {
        let text = fs::read_to_string(self.folder.path().join(EVENTS_FILE)).unwrap_or_default();
        // A process may be writing the last line.
        let whole_lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        whole_lines.map(|line| serde_json::from_str(line).expect("a line is an event")).collect()
    }
}

impl Default for FakeFabric {
    fn default() -> Self {
        Self { folder: tempfile::tempdir().expect("there is a temporary folder") }
    }
}

impl FakeHost {
    /// Returns the fake host on which this process runs. Returns `None` if the process was not started with the
    /// [`environment`](Self::environment) of a host.
    pub fn of_process() -> Option<Self> {
        Self::read(std::env::var_os(HOST_VARIABLE)?.into())
    }

    /// Returns the environment variables that make a process run on this host. They name the host's directory, and preload
    /// the fake verbs library.
    pub fn environment(&self) -> Vec<(String, String)> {
        let folder = self.folder.display();
        // A test that runs itself on this host still needs Cargo's search path for the fake CUDA driver.
        let search_path = match std::env::var("LD_LIBRARY_PATH") {
            Ok(inherited) => format!("{folder}/lib:{inherited}"),
            Err(_) => format!("{folder}/lib"),
        };
        vec![
            (HOST_VARIABLE.into(), folder.to_string()),
            ("LD_PRELOAD".into(), format!("{folder}/lib/libibverbs.so.1")),
            ("LD_LIBRARY_PATH".into(), search_path),
        ]
    }

    /// Returns the host name.
    pub fn name(&self) -> String {
        self.folder.file_name().expect("a host has a name").to_string_lossy().into_owned()
    }

    /// Connects or disconnects a NIC's cable, even while processes use it.
    pub fn set_link(&self, nic_name: &str, is_up: bool) {
        let nic = self.description.nics.iter().find(|nic| nic.name == nic_name);
        let nic = nic.expect("the host has the NIC");
        if is_up {
            sysfs::write_link_up(&self.sysfs(), nic);
        } else {
            sysfs::write_link_down(&self.sysfs(), nic);
        }
    }

    /// Whether a NIC is present and its cable is connected.
    pub fn is_link_up(&self, nic: &Nic) -> bool {
        self.is_present(nic) && sysfs::is_link_up(&self.sysfs(), nic)
    }

    /// Removes a NIC from the host or adds it again, as unloading and loading its driver do. Every NIC is present at first.
    pub fn set_present(&self, nic_name: &str, is_present: bool) {
        let present = self.sysfs().join("class/infiniband").join(nic_name);
        let absent = self.folder.join(format!("absent-{nic_name}"));
        let (from, to) = if is_present { (absent, present) } else { (present, absent) };
        fs::rename(from, to).expect("the NIC has the other state");
        if !is_present {
            let removals = File::options().create(true).append(true).open(self.removals_file(nic_name));
            removals.and_then(|mut file| file.write_all(b"x")).expect("the temporary folder is writable");
        }
    }

    /// Whether a NIC is in the host now.
    pub fn is_present(&self, nic: &Nic) -> bool {
        !self.folder.join(format!("absent-{}", nic.name)).exists()
    }

    /// Returns how often a NIC was removed.
    pub fn removal_count(&self, nic: &Nic) -> u64 {
        fs::metadata(self.removals_file(&nic.name)).map_or(0, |file| file.len())
    }

    /// Returns the connection manager's device file, which a process opens once per event channel.
    pub fn connection_manager_file(&self) -> PathBuf {
        self.folder.join("rdma_cm")
    }

    /// Returns the file that grows by a byte with each removal of a NIC.
    fn removals_file(&self, nic_name: &str) -> PathBuf {
        self.folder.join(format!("removals-{nic_name}"))
    }

    /// Blocks or resumes all calls that need NIC firmware, such as queue pair creation.
    pub fn set_firmware_stalled(&self, is_stalled: bool) {
        let file = self.folder.join(STALL_FILE);
        let changed = if is_stalled { fs::write(file, "") } else { fs::remove_file(file) };
        changed.expect("the temporary folder is writable");
    }

    /// Whether a call has had to wait since the firmware stalled.
    pub fn has_stalled_call(&self) -> bool {
        fs::metadata(self.folder.join(STALL_FILE)).is_ok_and(|file| file.len() > 0)
    }

    /// Blocks the calling thread while the firmware is stalled.
    pub fn wait_for_firmware(&self) {
        while let Ok(mut file) = File::options().write(true).open(self.folder.join(STALL_FILE)) {
            file.write_all(b"x").expect("the temporary folder is writable");
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
    }

    /// Applies `fault` to all RDMA writes that arrive at this host from now on, including in running processes. `None` clears
    /// the fault.
    pub fn set_write_fault(&self, fault: Option<WriteFault>) {
        let text = serde_json::to_vec(&fault).expect("a fault is valid JSON");
        fs::write(self.folder.join(WRITE_FAULT_FILE), text).expect("the temporary folder is writable");
    }

    /// Returns the current fault of the NICs.
    pub fn write_fault(&self) -> Option<WriteFault> {
        let text = fs::read(self.folder.join(WRITE_FAULT_FILE)).ok()?;
        // The file is empty while a test replaces it.
        serde_json::from_slice(&text).unwrap_or(None)
    }

    /// Returns the directory that stands in for `/`, which contains the host's `/sys` and `/dev` files.
    pub fn root(&self) -> &Path {
        &self.folder
    }

    /// Returns the directory that stands in for `/sys`.
    pub fn sysfs(&self) -> PathBuf {
        self.folder.join("sys")
    }

    /// Returns the directory for this host's fabric. Its path also distinguishes the fabric from other tests' fabrics.
    pub fn fabric_folder(&self) -> &Path {
        self.folder.ancestors().nth(2).expect("a host is in a fabric")
    }

    /// Returns all hosts of the fabric, including this one.
    pub fn all_hosts(&self) -> Vec<Self> {
        let Ok(folders) = fs::read_dir(self.fabric_folder().join("hosts")) else { return Vec::new() };
        folders.flatten().filter_map(|folder| Self::read(folder.path())).collect()
    }

    /// Appends a NIC operation to the events that [`FakeFabric::events`] returns. Received bytes are also added to the NIC's
    /// counter in sysfs.
    pub fn record(&self, nic: &Nic, activity: NicActivity) {
        let event =
            NicEvent { host: self.name(), process_id: std::process::id(), nic: nic.name.clone(), activity };
        let line = serde_json::to_string(&event).expect("an event is valid JSON") + "\n";

        // Failures to open the two files are ignored: a process may outlive its fabric, which deletes them, by a moment.
        if let NicActivity::Received { bytes, .. } = activity {
            let _ = sysfs::count_received(&self.sysfs(), nic, bytes);
        }
        let events_path = self.fabric_folder().join(EVENTS_FILE);
        if let Ok(mut file) = File::options().create(true).append(true).open(events_path) {
            file.write_all(line.as_bytes()).expect("the temporary folder is writable");
        }
    }

    /// Reads the host in a directory; `None` if its description is not written yet.
    fn read(folder: PathBuf) -> Option<Self> {
        let text = fs::read(folder.join(DESCRIPTION_FILE)).ok()?;
        let description = serde_json::from_slice(&text).expect("the file is a description");
        Some(Self { folder, description })
    }
}
