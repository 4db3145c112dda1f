//! The permissions of each role on each port.

use std::time::Duration;

use bytes::Bytes;
use hearth_proto::frame::{Body, GoodbyeReason, Header, Hello, VERSION, VERSION_MIN};
use hearth_proto::limits::FRAME_HEADER_BYTES;
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tonic::Code;

use super::*;

/// Calls a gRPC method with an empty message. Returns the status in the headers of the answer.
async fn grpc_status(stream: TlsStream<TcpStream>, path: &str) -> Code {
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.expect("HTTP/2");
    tokio::spawn(connection);
    let request = hyper::Request::post(format!("http://hearth{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(Bytes::from_static(&[0; 5])))
        .expect("a valid request");
    let answer = sender.send_request(request).await.expect("the node answers");
    answer.headers().get("grpc-status").map_or(Code::Ok, |status| Code::from_bytes(status.as_bytes()))
}

/// Posts an empty object. Returns whether the node refused the caller.
async fn is_refused_by_http(mut stream: TlsStream<TcpStream>, path: &str) -> bool {
    let request =
        format!("POST {path} HTTP/1.1\r\nHost: hearth\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{{}}");
    stream.write_all(request.as_bytes()).await.expect("the request is sent");
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).await.expect("the node replies");
    &answer == b"HTTP/1.1 403"
}

/// Returns the reason for which the data port refuses the caller, if it does.
async fn refusal_of_blocks(mut stream: TlsStream<TcpStream>) -> Option<String> {
    let hello = Hello { version_min: VERSION_MIN, version_max: VERSION, cluster_id: Default::default() };
    let mut frame = Vec::new();
    Body::Hello(hello).encode(0, 0, &mut frame);
    let _ = stream.write_all(&frame).await;
    let mut header = [0; FRAME_HEADER_BYTES];
    if let Err(error) = stream.read_exact(&mut header).await {
        return Some(error.to_string());
    }
    let header = Header::decode(&header).expect("a header");
    let mut body = vec![0; header.body_len as usize];
    stream.read_exact(&mut body).await.expect("a body");
    match Body::decode(&header, &body).expect("a frame") {
        Body::HelloAck(_) => None,
        Body::Goodbye(goodbye) if goodbye.reason == GoodbyeReason::NotAllowed => Some(goodbye.text().into()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_role_has_exactly_the_documented_permissions() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let issue = |uri| authority.issue_role("hearth", uri).expect("a certificate is issued");
    let anonymous = issue("hearth://node");
    std::fs::remove_file(anonymous.path().join("tls.crt")).expect("the file exists");
    let latin = authority.issue_raw_uri(b"hearth://namespace/\xe9").expect("a certificate is issued");
    // Each caller with its column in the page, and a part of the reason why it has no access to blocks.
    let callers = [
        (issue("hearth://node"), 0, ""),
        (issue("hearth://operator"), 1, ""),
        (issue("hearth://router"), 2, "use one with hearth://namespace/NAME"),
        (issue("hearth://router/team-a"), 3, "use one with hearth://namespace/NAME"),
        (issue("hearth://reader"), 4, "use one with hearth://namespace/NAME"),
        (issue("hearth://namespace/default"), 5, ""),
        (issue("hearth://namespace/team-a"), 5, ""),
        (anonymous, 6, "CertificateRequired"),
        (issue("spiffe://cluster/engine"), 6, "which is not a role: issue one"),
        (latin, 6, "which is not a role: issue one"),
        (
            authority.issue_without_role("engine-7").expect("a certificate is issued"),
            6,
            "has no URI with a role",
        ),
    ];
    let node = start_alone(folder.path(), callers[0].0.path()).await;
    let operator = Client::new(config(&node, Some(callers[1].0.path()))).expect("an address");
    let spec = v1::NamespaceSpec { name: "team-a".into(), ..Default::default() };
    operator.admin().put_namespace(spec).await.expect("an operator may");
    let page = std::fs::read_to_string("docs/reference/permissions.md").expect("the generated page");
    let rows = page.lines().filter(|line| line.starts_with("| `/"));
    let mut rows: Vec<Vec<&str>> =
        rows.map(|row| row.split('|').skip(1).map(|cell| cell.trim_matches([' ', '`'])).collect()).collect();
    assert!(rows.len() > 60, "{rows:?}");
    // Calls without a rule.
    rows.extend(["/new", "/hearth.v1.Admin/New"].map(|path| vec![path, "", "", "", "", "", "", ""]));
    let lookup = rows.iter().find(|row| row[0] == "/hearth.v1.Directory/LookupBlocks").expect("a rule");
    for (index, (certificate, column, reason)) in callers.iter().enumerate() {
        let client = raw_client(certificate.path());
        let has_blocks = lookup[1 + column] == "yes";
        let refusal = refusal_of_blocks(connect(&client, node.data_port).await).await;
        assert_eq!(refusal.is_none(), has_blocks, "caller {index}: {refusal:?}");
        assert!(refusal.as_ref().is_none_or(|text| text.contains(reason)), "caller {index}: {refusal:?}");
        for row in &rows {
            let (path, is_allowed) = (row[0], row[1 + column] == "yes");
            let call = async {
                if path.starts_with("/hearth.") {
                    grpc_status(connect(&client, node.control_port).await, path).await
                        == Code::PermissionDenied
                } else {
                    is_refused_by_http(connect(&client, node.http_port).await, path).await
                }
            };
            // Some calls that are allowed wait for an event.
            let timeout = if is_allowed { Duration::from_secs(1) } else { TIMEOUT };
            let is_refused = tokio::time::timeout(timeout, call).await.unwrap_or(false);
            assert_eq!(is_refused, !is_allowed, "{path} for caller {index}");
        }
    }
    wait_for_log(&node, "the certificate of the client is missing; set its --tls-dir").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_cluster_serves_no_certificate_without_a_uri() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let of_node = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let seed = NodeProcess::new(folder.path().join("a"), None, NodeOptions::default()).expect("a folder");
    let node = start(&folder.path().join("b"), of_node.path(), Some(&seed));
    wait_for_log(&node, "waiting for a cluster").await;
    let without_role = authority.issue_without_role("engine-7").expect("a certificate is issued");
    let client = raw_client(without_role.path());
    let answer = get(connect(&client, node.http_port).await, "/workers").await;
    assert!(answer.starts_with("HTTP/1.1 403") && answer.contains("has no URI with a role"), "{answer}");
    let stream = connect(&client, node.control_port).await;
    assert_eq!(grpc_status(stream, "/hearth.v1.Discovery/IntroduceNode").await, Code::PermissionDenied);
}

/// INV-TENANT: the router sees the certificate of the forwarding node, which may do everything.
#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_call_has_the_permissions_of_its_caller() {
    let authority = CertificateAuthority::new().expect("keys");
    let folder = tempfile::tempdir().expect("a folder");
    let of_node = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let router = start_alone(&folder.path().join("a"), of_node.path()).await;
    let other = start(&folder.path().join("b"), of_node.path(), Some(&router));
    wait_nodes(&Client::new(config(&router, Some(of_node.path()))).expect("an address"), 2).await;

    let reader = authority.issue_role("reader", "hearth://reader").expect("a certificate is issued");
    let reader = raw_client(reader.path());
    wait_until("the router answers the reader", async || {
        get(connect(&reader, other.http_port).await, "/workers").await.starts_with("HTTP/1.1 200")
    })
    .await;
    let lookup = "/hearth.router.v1.Router/LookupPrefix";
    // A reader can neither test a prompt nor steer requests.
    assert_eq!(grpc_status(connect(&reader, other.control_port).await, lookup).await, Code::PermissionDenied);
    for path in ["/v1/lookup", "/v1/explain", "/query", "/dump", "/v1/place", "/v1/report", "/v1/hint"] {
        assert!(is_refused_by_http(connect(&reader, other.http_port).await, path).await, "{path}");
    }

    let gateway = authority.issue_role("router", "hearth://router").expect("a certificate is issued");
    let gateway = raw_client(gateway.path());
    // The router refuses the empty request.
    assert_eq!(grpc_status(connect(&gateway, other.control_port).await, lookup).await, Code::InvalidArgument);
    assert!(is_refused_by_http(connect(&gateway, other.http_port).await, "/register").await);

    // This namespace does not exist.
    let tenant = authority.issue_to_tenant("team-a").expect("a certificate is issued");
    let tenant = raw_client(tenant.path());
    assert!(is_refused_by_http(connect(&tenant, other.http_port).await, "/query").await);
    assert_eq!(grpc_status(connect(&tenant, other.control_port).await, lookup).await, Code::NotFound);
}
