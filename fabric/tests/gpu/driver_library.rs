//! Hosts with the toolkit's stub of the driver library. Each case has a process of its own, with its own search path.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use hearth_fabric::Gpu;
use tempfile::TempDir;

use crate::test_gpu::RING_BYTES;

/// Like the toolkit's stub, it has the driver's name within its file, and returns `CUDA_ERROR_STUB_LIBRARY`.
const STUB_SOURCE: &str = "int cuDriverGetVersion(int *version) { return 34; }";

/// Returns a folder with the stub, under the name that the toolkit gives it.
fn folder_with_stub() -> TempDir {
    folder_with_library(STUB_SOURCE)
}

/// Returns a folder in which `libcuda.so` is compiled from `source`.
fn folder_with_library(source: &str) -> TempDir {
    let folder = TempDir::new().expect("there is a temporary folder");
    std::fs::write(folder.path().join("stub.c"), source).expect("the folder is writable");
    let arguments = ["-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "stub.c", "-o", "libcuda.so"];
    // A build for another architecture names its compiler in this variable.
    let variable = format!("CC_{}_unknown_linux_gnu", std::env::consts::ARCH);
    let compiler = std::env::var_os(variable).unwrap_or_else(|| "cc".into());
    let compiled = Command::new(compiler).args(arguments).current_dir(folder.path()).status();
    assert!(compiled.expect("a C compiler is installed").success());
    folder
}

/// Opens a GPU in a process that searches these folders for libraries, and returns its output.
fn open_with(folders: &[&Path]) -> String {
    let output = Command::new(std::env::current_exe().expect("a test has a file"))
        .args(["driver_library::open_a_gpu", "--exact", "--ignored", "--nocapture"])
        .env("LD_LIBRARY_PATH", std::env::join_paths(folders).expect("no name has a colon"))
        .output()
        .expect("the test can be run again");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn the_driver_is_used_although_the_stub_precedes_it() {
    let stubs = folder_with_stub();
    let drivers = TempDir::new().expect("there is a temporary folder");
    let fake = hearth_fake_cuda::FakeCuda::library_path();
    symlink(fake, drivers.path().join("libcuda.so.1")).expect("the folder is writable");
    let output = open_with(&[stubs.path(), drivers.path()]);
    assert!(output.contains("opened fake-cuda"), "{output}");
}

#[test]
fn a_stub_without_a_driver_is_named_as_the_cause() {
    let stubs = folder_with_stub();
    // A host with a GPU finds its driver in the system's folders.
    let output = open_with(&[stubs.path()]);
    assert!(output.contains("only a stub") || output.contains("opened NVIDIA"), "{output}");

    // Many images add this link, to build programs without a GPU.
    symlink("libcuda.so", stubs.path().join("libcuda.so.1")).expect("the folder is writable");
    let output = open_with(&[stubs.path()]);
    assert!(output.contains("remove its `stubs` directory from LD_LIBRARY_PATH"), "{output}");
}

#[test]
fn an_unknown_code_of_a_newer_driver_is_reported_by_its_number() {
    let drivers = folder_with_library("int cuDriverGetVersion(int *version) { return 54321; }");
    symlink("libcuda.so", drivers.path().join("libcuda.so.1")).expect("the folder is writable");
    let output = open_with(&[drivers.path()]);
    assert!(output.contains("cuDriverGetVersion failed: CUDA error 54321"), "{output}");
}

#[test]
#[ignore = "is run by other tests, in a process of its own"]
#[allow(clippy::print_stdout, reason = "those tests read the output")]
fn open_a_gpu() {
    match Gpu::open(0, RING_BYTES) {
        Ok(gpu) => println!("opened {}", gpu.name()),
        Err(error) => println!("{error}"),
    }
}
