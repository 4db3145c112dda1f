//! Tests on raw block devices: loop devices, where the system permits them.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use super::*;
use crate::error::DeviceError;

/// A loop device over a file of [`FILE_BYTES`], detached when dropped.
struct LoopDevice {
    path: PathBuf,
    _dir: TempDir,
}

impl LoopDevice {
    /// `None`, with the reason printed, where loop devices are not available.
    fn new(arguments: &[&str]) -> Option<Self> {
        let dir = tempdir().unwrap();
        let file = slab(&dir);
        std::fs::File::create(&file).unwrap().set_len(FILE_BYTES).unwrap();
        let made = Command::new("losetup").args(["--find", "--show"]).args(arguments).arg(&file).output();
        let output = match made {
            Ok(output) if output.status.success() => output.stdout,
            Ok(output) => {
                let error = String::from_utf8_lossy(&output.stderr);
                hearth_seeds::report_skip(&format!("a loop device needs root: {}", error.trim()));
                return None;
            }
            Err(error) => {
                hearth_seeds::report_skip(&format!("a loop device needs losetup: {error}"));
                return None;
            }
        };
        Some(Self { path: String::from_utf8(output).unwrap().trim().into(), _dir: dir })
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let detached = Command::new("losetup").arg("--detach").arg(&self.path).status().unwrap();
        assert!(detached.success() || std::thread::panicking());
    }
}

#[test]
fn every_driver_serves_a_raw_block_device() {
    let Some(device) = LoopDevice::new(&[]) else { return };
    is_served_by_every_driver(&device.path, FILE_BYTES);
}

/// The lab has controllers with sectors of 512 bytes and of 4 KiB. Their contents are lost.
#[test]
#[ignore = "needs the controllers of the lab: make test SUITE=lab-nvme"]
fn every_driver_serves_an_nvme_controller() {
    let devices =
        std::env::var("HEARTH_TEST_NVME").expect("HEARTH_TEST_NVME lists devices, separated by colons");
    for path in devices.split(':').map(Path::new) {
        println!("device: {}", path.display());
        let len_bytes = SlabFile::open(path).unwrap().len_bytes();
        is_served_by_every_driver(path, len_bytes);
    }
}

fn is_served_by_every_driver(path: &Path, len_bytes: u64) {
    for (name, driver) in drivers() {
        println!("driver: {name}");
        let bench = Bench::new(path, driver);
        assert_eq!(bench.device.len_bytes(), len_bytes);
        assert_eq!(bench.device.space().unwrap(), None, "a block device has no file system");
        for n in 0..3 {
            bench.write(n * 65_536, bench.block(60_000, n as u8 + 1)).wait().unwrap();
        }
        assert_eq!(bench.read_now(131_072, 60_000).unwrap()[..], [3; 60_000]);
        let error = bench.read_now(len_bytes - 4_096, 8_000).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        bench.device.stop();
        assert_eq!(bench.used_bytes(), 0, "INV-LEAK");
    }
}

#[test]
fn a_block_device_cannot_grow() {
    let Some(device) = LoopDevice::new(&[]) else { return };
    let slab = SlabFile::open(&device.path).unwrap();
    slab.allocate(FILE_BYTES).unwrap();
    let error = slab.allocate(FILE_BYTES + 4_096).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    assert!(error.to_string().contains("4194304 bytes and cannot grow to 4198400"), "{error}");
    assert_eq!(slab.len_bytes(), FILE_BYTES);
}

#[test]
fn a_block_device_with_large_sectors_works() {
    let Some(device) = LoopDevice::new(&["--sector-size", "4096"]) else { return };
    let bench = Bench::new(&device.path, DiskDriver::default());
    bench.write(4_096, bench.block(60_000, 5)).wait().unwrap();
    assert_eq!(bench.read_now(4_096, 60_000).unwrap()[..], [5; 60_000]);
    bench.device.stop();
}

#[test]
fn a_block_device_that_is_in_use_is_refused() {
    let Some(device) = LoopDevice::new(&[]) else { return };
    let slab = SlabFile::open(&device.path).unwrap();
    assert!(matches!(SlabFile::open(&device.path), Err(DeviceError::InUse { .. })));
    drop(slab);
    SlabFile::open(&device.path).unwrap();
}

#[test]
fn a_block_device_that_is_read_only_is_refused() {
    let Some(device) = LoopDevice::new(&["--read-only"]) else { return };
    assert!(matches!(SlabFile::open(&device.path), Err(DeviceError::ReadOnly { .. })));
}

#[test]
fn a_lost_block_device_fails_only_its_transfers() {
    for (name, driver) in drivers() {
        println!("driver: {name}");
        let Some(device) = LoopDevice::new(&[]) else { return };
        let bench = Bench::new(&device.path, driver);
        bench.write(0, bench.block(8_000, 1)).wait().unwrap();
        // The loop device keeps its length when its file is truncated, and fails the transfers.
        std::fs::OpenOptions::new().write(true).open(slab(&device._dir)).unwrap().set_len(0).unwrap();
        let error = bench.read_now(0, 8_000).unwrap_err();
        assert!(error.raw_os_error() == Some(libc::EIO) || error.kind() == io::ErrorKind::UnexpectedEof);
        bench.device.stop();
        assert_eq!(bench.used_bytes(), 0, "INV-LEAK");
    }
}

#[test]
fn a_read_only_file_is_refused() {
    let dir = tempdir().unwrap();
    let file = std::fs::File::create(slab(&dir)).unwrap();
    let mut permissions = file.metadata().unwrap().permissions();
    permissions.set_readonly(true);
    file.set_permissions(permissions).unwrap();
    // Root ignores permissions, but not the immutable flag.
    let immutable = file.metadata().unwrap().uid() == 0;
    if immutable {
        let flags = ioctl_getflags(&file).unwrap();
        if let Err(error) = ioctl_setflags(&file, flags | IFlags::IMMUTABLE) {
            hearth_seeds::report_skip(&format!("root can write to every file here: {error}"));
            return;
        }
    }
    let refused = matches!(SlabFile::open(&slab(&dir)), Err(DeviceError::ReadOnly { .. }));
    if immutable {
        let flags = ioctl_getflags(&file).unwrap();
        ioctl_setflags(&file, flags - IFlags::IMMUTABLE).unwrap();
    }
    assert!(refused);
}
