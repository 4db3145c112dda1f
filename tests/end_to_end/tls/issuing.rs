//! `hearth certs`: the commands of the guide with a running node, and the requests that it refuses.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use hearth_harness::program_path;
use tempfile::TempDir;

use super::*;
use crate::support::{CommandOutput, copy_folder};

const RELOADED: &str = "uses the renewed certificates";

/// The folder in which an operator keeps the authority and the certificates.
struct CertsFolder(TempDir);

impl CertsFolder {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a folder"))
    }

    fn join(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs a script in the folder, with the program `hearth` of this build.
    fn run(&self, script: &str) -> CommandOutput {
        let program = program_path("hearth").expect("the program is built");
        let script = format!("hearth() {{ \"$0\" \"$@\"; }}\n{script}");
        let output = Command::new("sh").args(["-ec", &script]).arg(program).current_dir(&self.0).output();
        let output = output.expect("a shell");
        CommandOutput {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            error: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    #[track_caller]
    fn run_ok(&self, script: &str) -> CommandOutput {
        let output = self.run(script);
        assert_eq!(output.code, Some(0), "{script}\n{}", output.all_text());
        output
    }

    /// Returns the contents of all files, by their paths.
    fn read_all(&self) -> BTreeMap<String, Vec<u8>> {
        let paths = self.run_ok("find . -type f").out;
        paths.lines().map(|path| (path.to_owned(), fs::read(self.join(path)).expect("a file"))).collect()
    }
}

/// Returns the shell scripts in a section of the security guide.
fn guide_scripts(heading: &str) -> Vec<String> {
    scripts_in("docs/operations/security.md", heading)
}

/// Returns the shell scripts in a section of a page.
fn scripts_in(path: &str, heading: &str) -> Vec<String> {
    let page = fs::read_to_string(path).expect("the page exists");
    let section =
        page.split("\n## ").find(|section| section.starts_with(heading)).expect("the section exists");
    section.split("```").filter_map(|block| block.strip_prefix("sh\n")).map(str::to_owned).collect()
}

/// Checks that the node accepts each folder of the guide, with the permissions of its role.
async fn use_each_role(folder: &CertsFolder, node: &NodeProcess) {
    let hearth = format!("hearth --addr {} --deadline-ms {}", node.control_address(), TIMEOUT.as_millis());
    folder.run_ok(&format!("{hearth} --tls-dir operator namespace put team-b"));
    folder.run_ok(&format!("{hearth} --tls-dir reader nodes"));
    for name in ["reader", "engine"] {
        let output = folder.run(&format!("{hearth} --tls-dir {name} namespace put team-b"));
        assert!(output.code != Some(0) && output.error.contains("role"), "{}", output.all_text());
    }
    let engine = Client::connect(config(node, Some(&folder.join("engine")))).await.expect("the node answers");
    put_all(&engine, &chain(1, 2), BLOCK, AckLevel::Durable).await.expect("every block is stored");
}

/// Runs a script that changes one file of the node's folder, and waits until the node uses that file.
async fn run_and_reload(folder: &CertsFolder, node: &NodeProcess, script: &str) {
    let reload_count = count_in_log(node, RELOADED);
    folder.run_ok(script);
    wait_until("the node reloads its folder", async || count_in_log(node, RELOADED) > reload_count).await;
}

/// Returns the certificate that the node shows in a handshake.
async fn shown_certificate(folder: &CertsFolder, node: &NodeProcess) -> CertificateDer<'static> {
    let stream = connect(&raw_client(&folder.join("reader")), node.http_port).await;
    stream.get_ref().1.peer_certificates().expect("a certificate")[0].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guide_issues_renews_and_replaces_certificates_while_a_node_runs() {
    let folder = CertsFolder::new();
    folder.run_ok(&guide_scripts("Create certificates")[0]);
    let node = start_alone(&folder.join("data"), &folder.join("node")).await;
    use_each_role(&folder, &node).await;
    // The curve with the fastest handshakes.
    folder.run_ok("for file in ca.crt node/tls.crt; do openssl x509 -in $file -text | grep P-256; done");
    // Another TLS library accepts the certificates too.
    folder.run_ok(&format!(
        "printf 'GET /workers HTTP/1.0\\r\\n\\r\\n' | openssl s_client -quiet -connect 127.0.0.1:{} -CAfile ca.crt -x509_strict \
         -verify_return_error -verify_hostname hearth -cert reader/tls.crt -key reader/tls.key | grep '200 OK'",
        node.http_port
    ));

    let environment = format!("export HEARTH_ADDR={}", node.control_address());
    folder.run_ok(&format!(
        "{environment}\n{}",
        scripts_in("docs/operations/tenants.md", "Create a namespace")[0]
    ));
    let tenant =
        Client::connect(config(&node, Some(&folder.join("team-a")))).await.expect("the node answers");
    put_all(&tenant, &chain(2, 2), BLOCK, AckLevel::Durable).await.expect("every block is stored");
    assert_eq!(Tls::read(&folder.join("team-a")).expect("valid files").role().tenant(), Some("team-a"));

    let mut connections = OpenConnections::open(&node, &folder.join("engine")).await;
    let first_certificate = shown_certificate(&folder, &node).await;
    run_and_reload(&folder, &node, &guide_scripts("Renew certificates")[0]).await;
    assert_ne!(shown_certificate(&folder, &node).await, first_certificate);
    assert_eq!(connections.answered().await, [true; 2]);
    use_each_role(&folder, &node).await;

    copy_folder(&folder.join("engine"), &folder.join("leaked"));
    let steps = guide_scripts("Replace the authority");
    assert_eq!(steps.len(), 3);
    for step in &steps {
        run_and_reload(&folder, &node, step).await;
        use_each_role(&folder, &node).await;
    }
    fs::copy(folder.join("ca.crt"), folder.join("leaked/ca.crt")).expect("the folder is writable");
    let refused = Client::connect(config(&node, Some(&folder.join("leaked")))).await.err();
    assert!(matches!(refused, Some(DiscoveryError::Certificate { .. })), "{refused:?}");

    // The new authority has taken the place of the old one.
    run_and_reload(&folder, &node, &guide_scripts("Renew certificates")[0]).await;
    assert_eq!(count_in_log(&node, "previous ones stay in use"), 0, "{}", node.log_tail());
}

#[test]
fn keys_are_private_and_a_renewal_changes_only_the_certificate() {
    let folder = CertsFolder::new();
    folder.run_ok("umask 0; hearth certs init; hearth certs issue operator people/alice");
    for (name, mode) in [("ca.key", 0o600), ("people/alice/tls.key", 0o600), ("people/alice/tls.crt", 0o644)]
    {
        let permissions = fs::metadata(folder.join(name)).expect("the file exists").permissions();
        assert_eq!(permissions.mode() & 0o777, mode, "{name}");
    }

    let describe = "openssl x509 -noout -subject -serial -in people/alice/tls.crt";
    let previous = folder.run_ok(describe).out;
    let before = folder.read_all();
    folder.run_ok("hearth certs renew operator people/alice");
    let after = folder.read_all();
    let changed: Vec<&String> = after.keys().filter(|path| after.get(*path) != before.get(*path)).collect();
    assert_eq!(changed, ["./people/alice/tls.crt"]);
    let renewed = folder.run_ok(describe).out;
    assert!(renewed.contains("alice"), "{renewed}");
    assert_ne!(renewed, previous, "each certificate has a serial number of its own");
}

#[test]
fn a_certificate_ends_with_its_authority_and_the_command_warns() {
    let folder = CertsFolder::new();
    let authority = folder.run_ok("hearth certs init --days 10 -o json").json();
    for command in ["issue", "renew"] {
        let output = folder.run_ok(&format!("hearth certs {command} node -o json"));
        assert_eq!(output.json()["expires_at_ms"], authority["expires_at_ms"]);
        assert!(output.error.contains("because its authority expires on"), "{}", output.error);
        assert_eq!(
            folder.run_ok("openssl x509 -noout -enddate -in node/tls.crt").out,
            folder.run_ok("openssl x509 -noout -enddate -in ca.crt").out
        );
    }
    assert_eq!(folder.run_ok("hearth certs renew node --days 9").error, "");
}

#[test]
fn a_refused_command_states_the_fix_and_changes_no_file() {
    let folder = CertsFolder::new();
    folder.run_ok(
        "hearth certs init; hearth certs issue node; hearth certs init --authority new
         hearth certs issue reader --authority new
         mkdir mixed damaged expired; cp ca.crt new/ca.key mixed; cp ca.key damaged; echo text > damaged/ca.crt",
    );
    let key = rcgen::KeyPair::generate().expect("a key");
    let mut params = rcgen::CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired = params.self_signed(&key).expect("a certificate");
    fs::write(folder.join("expired/ca.crt"), expired.pem()).expect("the folder is writable");
    fs::write(folder.join("expired/ca.key"), key.serialize_pem()).expect("the folder is writable");

    let before = folder.read_all();
    let long_name = format!("issue namespace/{}", "a".repeat(65));
    for (command, reason) in [
        ("init", "an authority is never overwritten: use it with `hearth certs issue`"),
        ("init --authority node", "an authority is never overwritten"),
        ("issue node", "a key is never overwritten: renew"),
        ("issue operator .", "a key is never overwritten"),
        ("issue operator --authority missing", "create one with `hearth certs init`"),
        ("issue operator --authority mixed", "does not belong to ca.key"),
        ("issue operator --authority damaged", "is not a certificate"),
        ("issue operator --authority expired", "has expired"),
        ("issue operator --days 0", "--days"),
        ("issue engine", "engines have namespace/default"),
        ("issue namespace/", "the name of a namespace"),
        ("issue namespace/a/b", "the name of a namespace"),
        ("issue 'namespace/a b'", "the name of a namespace"),
        (long_name.as_str(), "the name of a namespace"),
        ("renew operator", "`hearth certs issue`"),
        ("renew operator node", "has the role hearth://node"),
        ("renew node --authority new", "`hearth certs trust`"),
        ("trust --authority new reader node", "has signed the certificate in node"),
    ] {
        folder.run(&format!("hearth certs {command}")).assert_refused(reason);
        assert!(folder.read_all() == before, "`{command}` has changed a file");
    }
}
