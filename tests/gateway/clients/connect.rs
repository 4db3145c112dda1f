//! `hearth connect`. `tests/agents` runs the real agents with its output.

use std::os::unix::fs::PermissionsExt;
use std::process::Output;

use hearth_harness::{CertificateAuthority, free_port};
use tokio::process::{Child, Command};

use super::yes;
use crate::scripted::{CONTEXT_TOKENS, MODEL};
use crate::{Fixture, until};

const KEY: &str = "the-key-of-this-test";

async fn connect(arguments: &str, variables: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_hearth"));
    command.arg("connect").args(arguments.split(' ')).env_clear().envs(variables.iter().copied());
    command.output().await.expect("the program starts")
}

fn stdout_of(output: Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

fn error_of(output: &Output) -> String {
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into()
}

/// Starts the program of a gateway, and waits until it listens. Returns it and its port.
async fn start_gateway(flags: &[&str]) -> (Child, u16) {
    let port = free_port();
    let mut command = Command::new(env!("CARGO_BIN_EXE_hearth-gateway"));
    command.args(["--listen", &format!("127.0.0.1:{port}")]).args(flags).kill_on_drop(true);
    let process = command.spawn().expect("the program starts");
    until(async || tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_ok()).await;
    (process, port)
}

#[tokio::test]
async fn the_printed_command_equals_the_started_one_and_does_not_show_the_key() {
    let fixture = Fixture::start(1, yes).await;
    let folder = fixture.folder.path();
    let keys = Fixture::write_keys(folder, "keys", KEY);
    fixture.reload_settings(&format!("api_keys = {keys:?}")).await;
    let path = format!("{}:/usr/bin:/bin", folder.display());
    let variables = [("PATH", &*path), ("HEARTH_API_KEY", KEY), ("ANTHROPIC_API_KEY", "of-another-provider")];

    for (agent, expected) in [
        ("claude", format!("CLAUDE_CODE_MAX_CONTEXT_TOKENS={CONTEXT_TOKENS}\n")),
        (
            "claude",
            format!(
                "ANTHROPIC_API_KEY=\nANTHROPIC_AUTH_TOKEN={KEY}\nANTHROPIC_BASE_URL={}\n",
                fixture.address
            ),
        ),
        ("codex", format!("model=\"{MODEL}\"\n-c\nmodel_context_window={CONTEXT_TOKENS}\n")),
    ] {
        // This program shows what an agent would receive.
        let program = folder.join(agent);
        let script =
            "#!/bin/sh\nprintf '%s\\n' \"$@\"\nenv | grep -e ^ANTHROPIC -e ^CLAUDE | LC_ALL=C sort\n";
        std::fs::write(&program, script).expect("the folder is writable");
        std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).expect("the file is ours");

        let arguments = format!("{agent} --gateway {}/v1/", fixture.address);
        let started = stdout_of(connect(&format!("{arguments} -- -p it's"), &variables).await);
        assert!(started.contains(&expected) && started.contains("\n-p\nit's\n"), "{started}");
        let line = stdout_of(connect(&format!("{arguments} --dry-run -- -p it's"), &variables[..2]).await);
        assert!(!line.contains(KEY), "{line}");
        let shell = Command::new("/bin/sh").args(["-c", &line]).env_clear().envs(variables).output().await;
        assert_eq!(stdout_of(shell.expect("the shell starts")), started);

        assert!(error_of(&connect(&arguments, &[]).await).contains("API keys in HEARTH_API_KEY"));
        assert!(
            error_of(&connect(&arguments, &[("HEARTH_API_KEY", "wrong")]).await)
                .contains("has refused the key")
        );
    }
}

#[tokio::test]
async fn each_problem_has_a_message_with_its_fix() {
    let fixture = Fixture::start(1, yes).await;
    let gateway = &fixture.address;
    let (_without_model, port) =
        start_gateway(&["--engine", &format!("a=http://127.0.0.1:{}", free_port())]).await;
    for (arguments, message) in [
        (format!("claude --gateway http://127.0.0.1:{port}"), "has no model yet; start its engines"),
        (format!("claude --gateway http://127.0.0.1:{}", free_port()), "check --gateway"),
        (format!("claude --gateway {gateway}/other"), "404 Not Found; check that --gateway"),
        (format!("codex --gateway {gateway} --model gpt-5"), "no model \"gpt-5\"; use one of [\"scripted\"]"),
        (format!("codex --gateway {gateway}"), "cannot start codex"),
        ("codex --gateway localhost:7500".into(), "write http://HOST:PORT"),
        ("codex --gateway http://user:key@localhost".into(), "set HEARTH_API_KEY to yours"),
    ] {
        let error = error_of(&connect(&arguments, &[("PATH", "/nonexistent")]).await);
        assert!(error.contains(message) && !error.contains("user:key"), "{arguments}: {error}");
    }

    let small = connect(&format!("claude --gateway {gateway} --context-tokens 8192 --dry-run"), &[]).await;
    assert!(String::from_utf8_lossy(&small.stderr).contains("raise the engine's --max-model-len"));
    assert!(stdout_of(small).contains("CLAUDE_CODE_MAX_OUTPUT_TOKENS=819 "));
}

#[tokio::test]
async fn a_gateway_with_https_needs_a_trusted_certificate() {
    let fixture = Fixture::start(1, yes).await;
    let certificates =
        CertificateAuthority::new().and_then(|authority| authority.issue_without_role("localhost"));
    let certificates = certificates.expect("a certificate");
    let folder = certificates.path().to_str().expect("a valid path");
    let (_gateway, port) =
        start_gateway(&["--engine", &fixture.addresses[0], "--listen-tls-dir", folder]).await;

    let arguments = format!("claude --gateway https://localhost:{port} --dry-run");
    let authority = format!("{folder}/ca.crt");
    until(async || connect(&arguments, &[("SSL_CERT_FILE", &authority)]).await.status.success()).await;
    assert!(error_of(&connect(&arguments, &[]).await).contains("set SSL_CERT_FILE"));
}
