//! A file with settings that changes while a node runs.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn changed_settings_apply_and_the_log_confirms_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let settings = folder.path().join("hearth.toml");
    // The node never sees a half-written file.
    let write = |path: &Path, text: &str| {
        std::fs::write(folder.path().join("new"), text).expect("the folder is writable");
        std::fs::rename(folder.path().join("new"), path).expect("the folder is writable");
    };
    write(&settings, "zone = 'a'");
    let extra = vec![format!("--config={}", settings.display())];
    let options = NodeOptions { extra, ..NodeOptions::default() };
    let mut node = NodeProcess::start(folder.path().to_owned(), None, options).expect("it starts");
    node.wait_ready(TIMEOUT).await.expect("it becomes ready");
    let knows_host = async || {
        let mut stream = TcpStream::connect(("127.0.0.1", node.http_port)).await.expect("the node listens");
        stream.write_all(b"GET /workers HTTP/1.1\r\nHost: a.example.com\r\n\r\n").await.expect("it is sent");
        let mut answer = [0; 12];
        stream.read_exact(&mut answer).await.expect("the node replies");
        &answer == b"HTTP/1.1 200"
    };
    assert!(!knows_host().await);

    write(&settings, "zone = 'b'\nhttp_hosts = 'a.example.com'");
    wait_for_log(&node, "reloaded the settings file applied=http_hosts").await;
    wait_for_log(&node, "changes to these settings need a restart: zone").await;
    assert!(knows_host().await);

    write(&settings, "zone = ");
    wait_for_log(&node, "the previous settings stay in use: the settings file").await;
    assert!(knows_host().await);
}
