//! The Rust program in `examples/` works with a running node.

// Cargo gives tests no path to the program of an example, so this test compiles the source.
#[allow(dead_code, reason = "the test calls `run` in place of `main`")]
#[path = "../../examples/rust/put_and_get.rs"]
mod put_and_get;

use std::path::Path;

use hearth_harness::{NodeOptions, NodeProcess, TIMEOUT};

async fn start_node(folder: &Path) -> NodeProcess {
    let mut node =
        NodeProcess::start(folder.join("node"), None, NodeOptions::default()).expect("the node starts");
    node.wait_ready(TIMEOUT).await.expect("the node is ready");
    node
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
