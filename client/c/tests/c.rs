//! Tests of the C API: the committed header matches the code, and engines in C and C++ that are built with it
//! work with a real node.
//!
//! `cargo test` starts tests in the folder of their crate. Paths are relative to it, because clones at several paths
//! may share a target directory, and then a compiled-in path can belong to another clone.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use hearth_tests::{ClusterOptions, TestCluster};

/// Cargo builds the library into the folder of this test.
fn libraries() -> PathBuf {
    let test = std::env::current_exe().expect("the test has a path");
    test.parent().expect("the test is in a folder").to_owned()
}

#[track_caller]
fn succeed(command: &mut Command) -> Output {
    let output = command.output().expect("a C++ compiler exists, because RocksDB needs one");
    let text = [&output.stdout[..], &output.stderr].concat();
    assert!(output.status.success(), "{command:?}: {}\n{}", output.status, String::from_utf8_lossy(&text));
    output
}

fn build(compiler: &str, language: &[&str], folder: &Path) -> PathBuf {
    let (program, libraries) = (folder.join(compiler), libraries());
    let mut command = Command::new(compiler);
    command.args(language).args(["-Wall", "-Wextra", "-Wpedantic", "-Werror", "-O1"]);
    command.args(["-Iinclude", "tests/engine.c"]);
    command.arg("-L").arg(&libraries).arg(format!("-Wl,-rpath,{}", libraries.display()));
    succeed(command.args(["-lhearth", "-ldl"]).arg("-o").arg(&program));
    program
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_in_c_or_cpp_puts_blocks_and_gets_them_back() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let options = ClusterOptions { nodes: 1, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start(options).await.expect("the node starts");
    let engines = [
        build("cc", &["-std=c11"], folder.path()),
        build("c++", &["-x", "c++", "-std=c++17"], folder.path()),
    ];
    let addr = cluster.nodes[0].control_address();
    for engine in &engines {
        succeed(Command::new(engine).args([&addr, "there"]));
    }
    // The fake driver has the name of the real one, so the library finds it once it is loaded.
    let fake_cuda = libraries().join("libhearth_fake_cuda.so");
    succeed(Command::new(&engines[0]).args([&addr, "gpu"]).env("LD_PRELOAD", fake_cuda));
    cluster.nodes[0].kill().expect("the node was running");
    succeed(Command::new(&engines[0]).args([&addr, "gone"]));
}

#[test]
fn the_header_is_what_the_code_says() {
    let header = Path::new("include/hearth.h");
    let mut made = Vec::new();
    cbindgen::generate(".").expect("cbindgen parses the code").write(&mut made);
    if std::env::var_os("HEARTH_WRITE_HEADER").is_some() {
        std::fs::write(header, &made).expect("the header is writable");
    }
    let committed = std::fs::read(header).unwrap_or_default();
    assert!(
        committed == made,
        "{} is outdated; run this test with HEARTH_WRITE_HEADER=1 to update it",
        header.display()
    );
}
