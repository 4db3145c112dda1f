//! The log of commands, with their callers.

use hearth_proto::limits::LOG_BURST;

use super::*;

/// Returns the lines of a node's log of commands that contain `text`.
fn commands(node: &NodeProcess, text: &str) -> Vec<String> {
    let log = std::fs::read_to_string(node.log_path()).expect("the node has a log");
    log.lines()
        .filter(|line| line.contains("hearth::commands") && line.contains(text))
        .map(str::to_owned)
        .collect()
}

/// Asserts that exactly one command contains `text`, and that it also contains all `parts`.
fn assert_logged(node: &NodeProcess, text: &str, parts: &[&str]) {
    let lines = commands(node, text);
    assert_eq!(lines.len(), 1, "{text}: {}", node.log_tail());
    for part in parts {
        assert!(lines[0].contains(part), "{part}: {lines:?}");
    }
}

/// Sends an HTTP request, and waits for the answer. Returns the address of the caller as the log shows it.
async fn send(node: &NodeProcess, certificates: &Path, call: &str, body: &str) -> String {
    let mut stream = connect(&raw_client(certificates), node.http_port).await;
    let request = format!("{call} HTTP/1.1\r\nHost: hearth\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.expect("the request is sent");
    stream.read_u8().await.expect("the node replies");
    format!("address={} ", stream.get_ref().0.local_addr().expect("it is connected"))
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_commands_and_refusals_are_logged_with_their_caller() {
    let authority = CertificateAuthority::new().expect("keys");
    let folder = tempfile::tempdir().expect("a folder");
    let issue = |uri| authority.issue_role("hearth", uri).expect("a certificate is issued");
    let [of_node, operator, reader] = ["hearth://node", "hearth://operator", "hearth://reader"].map(issue);
    let leader = start_alone(&folder.path().join("a"), of_node.path()).await;
    let node = start(&folder.path().join("b"), of_node.path(), Some(&leader));
    wait_nodes(&Client::new(config(&node, Some(operator.path()))).expect("an address"), 2).await;
    wait_until("the router answers", async || {
        let stream = connect(&raw_client(reader.path()), node.http_port).await;
        get(stream, "/workers").await.starts_with("HTTP/1.1 200")
    })
    .await;

    let engine = r#"{"instance_id": "engine-7", "endpoint": "tcp://127.0.0.1:9", "model_name": "m", "block_size": 16}"#;
    let address = send(&node, operator.path(), "POST /register", engine).await;
    assert_logged(
        &node,
        &address,
        &["/register", "hearth://operator, CN=", "serial ", "engine-7", "outcome=\"ok\""],
    );

    let address = send(&node, reader.path(), "POST /unregister", "\" outcome=\"ok\"\nforged").await;
    assert_logged(&node, &address, &["hearth://reader", "403 Forbidden", r#"\" outcome=\"ok\"\nforged"#]);

    send(&node, operator.path(), "GET /log-level", "").await;
    assert_eq!(commands(&node, "").len(), 2, "reads and the calls of nodes are no commands");
    assert_eq!(commands(&leader, "").len(), 0, "no command is logged with a node as its caller");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_level_flood_or_disconnect_hides_a_command() {
    let authority = CertificateAuthority::new().expect("keys");
    let folder = tempfile::tempdir().expect("a folder");
    let issue = |uri| authority.issue_role("hearth", uri).expect("a certificate is issued");
    let [of_node, operator, reader, stranger] =
        ["hearth://node", "hearth://operator", "hearth://reader", "spiffe://other"].map(issue);
    let node = start_alone(folder.path(), of_node.path()).await;
    let client = Client::new(config(&node, Some(operator.path()))).expect("an address");

    let address = send(&node, operator.path(), "PUT /log-level?level=off,hearth::commands=off", "").await;
    assert_logged(&node, &address, &["level=off", "outcome=\"ok\""]);

    let call = format!("POST /unregister?{}", "x".repeat(5_000));
    let address = send(&node, operator.path(), &call, "engine-7").await;
    assert_logged(&node, &address, &["[truncated] engine-7"]);

    let of_engine = authority.issue_to_tenant("default").expect("a certificate is issued");
    let engine = Client::new(config(&node, Some(of_engine.path()))).expect("an address");
    for caller in [&engine, &client] {
        caller.unpin([1; 16], Some(TIMEOUT)).await.expect("the node answers");
    }
    assert_logged(&node, "UnpinBlocksRequest", &["hearth://operator"]);

    let flood = 3 * LOG_BURST as usize;
    for index in 0..flood {
        send(&node, stranger.path(), "POST /unregister", "").await;
        let name = format!("team-{index}-a");
        client.admin().delete_namespace(&name).await.expect("an operator may");
        assert_logged(&node, &name, &["DeleteNamespace", "hearth://operator", "outcome=\"ok\""]);
    }
    assert!((1..flood).contains(&commands(&node, "spiffe://other").len()));

    let reader = Client::new(config(&node, Some(reader.path()))).expect("an address");
    reader.admin().delete_namespace("team-b").await.expect_err("a reader may not");
    assert_logged(&node, "team-b", &["hearth://reader", "PermissionDenied"]);

    // The node asks for the body when the command has begun.
    let mut stream = connect(&raw_client(operator.path()), node.http_port).await;
    let head = "POST /register HTTP/1.1\r\nHost: hearth\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n";
    stream.write_all(head.as_bytes()).await.expect("the request is sent");
    stream.read_u8().await.expect("the node replies");
    drop(stream);
    wait_for_log(&node, "call=\"/register\"").await;
}
