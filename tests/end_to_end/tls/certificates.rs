//! Certificates that are renewed, that are invalid, or that become invalid while they are in use.

use hearth_client::CertificateRefusal;

use super::*;
use crate::support::wait_until;

const UNKNOWN_AUTHORITY: &str = "is not signed by an authority in ca.crt";

#[tokio::test(flavor = "multi_thread")]
async fn both_ends_explain_a_refused_certificate() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let of_node = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let node = start_alone(folder.path(), of_node.path()).await;
    let issue = |authority: &CertificateAuthority, begin, end| {
        authority
            .issue_for_time("operator", "hearth://operator", begin, end)
            .expect("a certificate is issued")
    };
    let foreign = issue(&CertificateAuthority::new().expect("keys"), -60, 3_600);
    std::fs::write(foreign.path().join("ca.crt"), authority.pem()).expect("the folder is writable");
    for (certificate, expected) in [
        (issue(&authority, -60, -30), "has expired; renew it, as `hearth certs renew` does"),
        (issue(&authority, 3_000, 3_600), "is not valid yet; compare the clocks"),
        (foreign, UNKNOWN_AUTHORITY),
    ] {
        let is_explained = |text: &str| text.contains(expected) && text.contains("tls.crt");
        let tls = Tls::read(certificate.path()).expect("readable files");
        assert!(tls.problem().is_some_and(|problem| is_explained(&problem)), "{:?}", tls.problem());
        let client = Client::new(config(&node, Some(certificate.path()))).expect("an address");
        let error = client.admin().nodes().await.expect_err("the node refuses it");
        assert!(
            matches!(error, DiscoveryError::Certificate { .. }) && is_explained(&error.to_string()),
            "{error}"
        );
        // Engines log this reason, in Python too.
        let breaker = StoreBreaker::new(client);
        breaker.report_failure();
        let has_reason = async || breaker.outage().is_some_and(|outage| is_explained(&outage.to_string()));
        wait_until("the outage is explained", has_reason).await;
        let error = connect_for_blocks(&node, &tls).await.err().expect("the node refuses it");
        let refusal = CertificateRefusal::find(&error);
        assert!(refusal.is_some_and(|refusal| is_explained(&refusal.to_string())), "{error:?}");
        for port in [node.http_port, node.control_port] {
            let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("the node listens");
            let mut stream = tls.connect(stream).await.expect("the node has a valid certificate");
            let error = stream.read(&mut [0]).await.expect_err("the node refuses it");
            assert!(is_explained(&error.to_string()), "{error}");
        }
        let warning = format!("the certificate of the client {expected}");
        wait_for_log(&node, &warning).await;
        assert_eq!(count_in_log(&node, &warning), 1, "all ports share one warning");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_end_when_their_certificate_expires() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let of_node = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let node = start_alone(folder.path(), of_node.path()).await;
    let short = authority.issue_for_time("operator", "hearth://operator", -60, 8).expect("a certificate");
    let client = raw_client(short.path());
    assert!(get(connect(&client, node.http_port).await, "/workers").await.starts_with("HTTP/1.1 200"));
    OpenConnections::open(&node, short.path()).await.wait_until_closed().await;
    wait_for_log(&node, "the certificate of the client has expired; renew it, as `hearth certs renew` does")
        .await;
    // The client cannot resume its earlier session, which would skip the verification.
    let error = connect(&client, node.http_port).await.read(&mut [0]).await.expect_err("it is refused");
    assert!(error.to_string().contains("CertificateExpired"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_ends_the_connections_of_a_removed_authority() {
    let (old, new) = (CertificateAuthority::new().expect("keys"), CertificateAuthority::new().expect("keys"));
    let folder = tempfile::tempdir().expect("a folder");
    let of_node = new.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let trust = |pem: String| std::fs::write(of_node.path().join("ca.crt"), pem).expect("it is writable");
    trust(new.pem() + &old.pem());
    let node = start_alone(folder.path(), of_node.path()).await;
    let of_client = old.issue_role("operator", "hearth://operator").expect("a certificate is issued");
    std::fs::write(of_client.path().join("ca.crt"), new.pem()).expect("the folder is writable");
    let removed = OpenConnections::open(&node, of_client.path()).await;
    let mut remaining = OpenConnections::open(&node, of_node.path()).await;
    trust(new.pem());
    removed.wait_until_closed().await;
    wait_for_log(&node, &format!("the certificate of the client {UNKNOWN_AUTHORITY}")).await;
    assert_eq!(remaining.answered().await, [true; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn files_from_editors_on_windows_have_all_their_certificates_and_keys() {
    let (first, second) =
        (CertificateAuthority::new().expect("keys"), CertificateAuthority::new().expect("keys"));
    let of_node = first.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let marked = |pem: &str| format!("\u{FEFF}{}", pem.trim_end().replace('\n', "\r\n"));
    let read =
        |file: &str| marked(&std::fs::read_to_string(of_node.path().join(file)).expect("the file exists"));
    for (file, content) in [
        ("ca.crt", (marked(&first.pem()) + &marked(&second.pem())).into_bytes()),
        ("tls.crt", read("tls.crt").encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("tls.key", read("tls.key").into_bytes()),
    ] {
        std::fs::write(of_node.path().join(file), content).expect("the folder is writable");
    }

    let folder = tempfile::tempdir().expect("a folder");
    let node = start_alone(folder.path(), of_node.path()).await;
    for authority in [&first, &second] {
        let of_client =
            authority.issue_role("operator", "hearth://operator").expect("a certificate is issued");
        std::fs::write(of_client.path().join("ca.crt"), marked(&first.pem()))
            .expect("the folder is writable");
        Client::connect(config(&node, Some(of_client.path()))).await.expect("both ends trust each other");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_leaves_a_node_of_a_removed_authority() {
    let (authority, folder) =
        (CertificateAuthority::new().expect("keys"), tempfile::tempdir().expect("a folder"));
    let of_node = authority.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let node = start_alone(folder.path(), of_node.path()).await;
    let of_client = authority.issue_role("operator", "hearth://operator").expect("a certificate is issued");
    let client = Client::connect(config(&node, Some(of_client.path()))).await.expect("the node answers");
    let tls = Tls::read(of_client.path()).expect("valid files");
    let blocks = connect_for_blocks(&node, &tls).await.expect("the node answers");
    let other = CertificateAuthority::new().expect("keys");
    std::fs::write(of_client.path().join("ca.crt"), other.pem()).expect("the folder is writable");
    let expected = format!("the certificate of the node {UNKNOWN_AUTHORITY}");
    wait_until("both connections end", async || {
        !is_answered(&blocks).await
            && client.admin().nodes().await.is_err_and(|error| error.to_string().contains(&expected))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_while_a_node_runs() {
    let (old, new) = (CertificateAuthority::new().expect("keys"), CertificateAuthority::new().expect("keys"));
    let folder = tempfile::tempdir().expect("a folder");
    let of_node = old.issue_role("hearth", "hearth://node").expect("a certificate is issued");
    let node = start_alone(folder.path(), of_node.path()).await;
    let of_client = old.issue_role("operator", "hearth://operator").expect("a certificate is issued");
    let client = Client::connect(config(&node, Some(of_client.path()))).await.expect("the node answers");

    std::fs::remove_file(of_node.path().join("tls.key")).expect("the file exists");
    let unreadable = "the previous certificates stay in use: cannot read";
    wait_for_log(&node, unreadable).await;
    Client::connect(config(&node, Some(of_client.path()))).await.expect("the node still answers");
    std::fs::copy(of_client.path().join("tls.key"), of_node.path().join("tls.key")).expect("it is writable");
    wait_for_log(&node, "tls.key: the key does not belong to tls.crt; replace both files together").await;

    // Both processes read the new files without a restart.
    renew(of_node.path(), new.issue_role("hearth", "hearth://node").expect("a certificate").path());
    renew(of_client.path(), new.issue_role("operator", "hearth://operator").expect("a certificate").path());
    wait_for_log(&node, "uses the renewed certificates").await;
    wait_nodes(&client, 1).await;
    assert_eq!(count_in_log(&node, unreadable), 1);
}
