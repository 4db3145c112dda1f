//! The programs in `examples/` work with a running node.

// Cargo gives tests no path to the program of an example, so this test compiles the source.
#[allow(dead_code, reason = "the test calls `run` in place of `main`")]
#[path = "../../examples/rust/put_and_get.rs"]
mod put_and_get;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use hearth_harness::{NodeOptions, NodeProcess, TIMEOUT, program_path};

/// The root of the repository.
fn repository() -> PathBuf {
    let crate_folder = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs the test");
    PathBuf::from(crate_folder)
}

async fn start_node(folder: &Path) -> NodeProcess {
    let mut node =
        NodeProcess::start(folder.join("node"), None, NodeOptions::default()).expect("the node starts");
    node.wait_ready(TIMEOUT).await.expect("the node is ready");
    node
}

fn stdout_of(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().expect("the program starts");
    assert!(status.success(), "{command:?}: {status}, {}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).expect("text")
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_example_reads_the_blocks_that_it_stored() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let node = start_node(folder.path()).await;
    let mut output = Vec::new();
    put_and_get::run(&node.control_address(), &mut output).await.expect("the example succeeds");
    let text = String::from_utf8(output).expect("text");
    assert_eq!(text.matches("was read over").count(), 2, "{text}");
}

/// `make test-vllm` starts real engines with these flags.
#[tokio::test(flavor = "multi_thread")]
async fn vllm_example_passes_the_flags_of_the_cli() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let node = start_node(folder.path()).await;
    let vllm = folder.path().join("vllm");
    fs::write(&vllm, "#!/bin/sh\nprintf '%s\\n' \"$@\"\n").expect("a script");
    fs::set_permissions(&vllm, fs::Permissions::from_mode(0o755)).expect("it is executable");
    let cli = program_path("hearth").expect("hearth is built");
    let path = format!(
        "{}:{}:{}",
        folder.path().display(),
        cli.parent().expect("a folder").display(),
        std::env::var("PATH").expect("a PATH")
    );
    let example = repository().join("examples/vllm/serve.sh");
    let text = stdout_of(
        Command::new(example)
            .args(["a model", "--seed=1"])
            .env("PATH", path)
            .env("HEARTH_ADDR", node.control_address()),
    );
    let arguments: Vec<_> = text.lines().collect();
    let ["serve", "a model", "--seed=1", "--kv-transfer-config", config, ..] = arguments[..] else {
        panic!("{arguments:?}");
    };
    let config: serde_json::Value = serde_json::from_str(config).expect("JSON");
    assert_eq!(config["kv_role"], "kv_both");
}
