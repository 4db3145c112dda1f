//! Tests of `hearth run`. No node runs in them, and `make test SUITE=guides` starts real engines with the command.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use hearth_harness::program_path;
use serde_json::{Value, json};

use crate::support::CommandOutput;

const TRANSFER: &str = "--kv-transfer-config";
const HICACHE_CONFIG: &str = "--hicache-storage-backend-extra-config";

/// Returns `hearth run` with these arguments, which are separated by spaces, and with only these variables.
fn command(variables: &[(&str, &str)], arguments: &str) -> Command {
    let mut command = Command::new(program_path("hearth").expect("hearth is built"));
    command.env_clear().envs(variables.iter().copied()).arg("run").args(arguments.split(' '));
    command
}

fn dry_run(variables: &[(&str, &str)], arguments: &str) -> CommandOutput {
    command(variables, &format!("--dry-run -o json {arguments}")).output().expect("hearth runs").into()
}

/// Returns the value of a flag that is in the printed command exactly once. A value in JSON is parsed.
#[track_caller]
fn flag(output: &CommandOutput, name: &str) -> Value {
    let words: Vec<String> =
        serde_json::from_value(output.json()["command"].take()).expect("a list of words");
    let uses = words.iter().filter(|word| word.replace('_', "-").split(['=', '.']).next() == Some(name));
    assert_eq!(uses.count(), 1, "{name} in {words:?}");
    let index = words.iter().position(|word| word == name).expect("the value is a word of its own");
    serde_json::from_str(&words[index + 1]).unwrap_or_else(|_| words[index + 1].clone().into())
}

#[test]
fn the_engine_replaces_the_process_and_gets_the_words_that_a_dry_run_prints() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let script = "#!/bin/sh\nprintf '%s\\n' $$ \"$VLLM_PLUGINS\" \"$@\"\nexit 7\n";
    fs::write(folder.path().join("vllm"), script).expect("a script");
    fs::set_permissions(folder.path().join("vllm"), fs::Permissions::from_mode(0o755))
        .expect("it is executable");
    let variables = [("PATH", folder.path().to_str().expect("text")), ("VLLM_PLUGINS", "own")];
    let arguments = "--revision it's -- vllm serve model --chat-template {{$x}}";

    let child = command(&variables, arguments).stdout(Stdio::piped()).spawn().expect("hearth runs");
    let pid = child.id().to_string();
    let started = CommandOutput::from(child.wait_with_output().expect("the engine ends"));
    assert_eq!(started.code, Some(7));
    let lines: Vec<&str> = started.out.lines().collect();
    assert_eq!(lines[..7], [&pid, "own,hearth", "serve", "model", "--chat-template", "{{$x}}", TRANSFER]);
    let transfer: Value = serde_json::from_str(lines[7]).expect("JSON");
    assert_eq!(
        transfer["kv_connector_extra_config"],
        json!({ "addr": ["127.0.0.1:7400"], "revision": "it's" })
    );

    let printed = command(&variables, &format!("--dry-run {arguments}")).output().expect("hearth runs");
    let mut shell = Command::new("/bin/sh");
    shell.envs(variables).arg("-c").arg(CommandOutput::from(printed).out);
    let pasted = CommandOutput::from(shell.output().expect("a shell"));
    assert_eq!(pasted.out.lines().skip(1).collect::<Vec<_>>(), lines[1..]);
}

#[test]
fn each_engine_is_recognised_also_behind_another_program() {
    for (arguments, name) in [
        ("-- vllm serve m", TRANSFER),
        ("vllm serve m", TRANSFER),
        ("-- numactl --membind 0 /opt/venv/bin/vllm serve m", TRANSFER),
        ("-- python3 -u -m vllm.entrypoints.openai.api_server --model m", TRANSFER),
        ("-- python -m dynamo.vllm --model m", TRANSFER),
        ("--engine vllm -- ./serve.sh m", TRANSFER),
        ("-- env CUDA_VISIBLE_DEVICES=0 vllm serve m", TRANSFER),
        ("-- sglang serve m", HICACHE_CONFIG),
        ("-- python -m sglang.launch_server --model-path m", HICACHE_CONFIG),
        ("-- python -m dynamo.sglang --model-path m", HICACHE_CONFIG),
    ] {
        assert!(flag(&dry_run(&[], arguments), name).is_object(), "{arguments}");
    }
    let launched = dry_run(&[], "--engine vllm -- uv run -- ./serve.py m").json()["command"].take();
    assert_eq!(launched.as_array().expect("a list")[..6], ["uv", "run", "--", "./serve.py", "m", TRANSFER]);
}

#[test]
fn settings_are_flags_or_variables() {
    let variables = [
        ("HEARTH_ADDR", "a:7400,b:7400"),
        ("HEARTH_LOAD_TIMEOUT_MS", "500"),
        ("HEARTH_LOOKUP_TIMEOUT_MS", "20"),
        ("HEARTH_HARMLESS", "VLLM_TEAM,VLLM_SITE"),
        ("HEARTH_PRIORITY", "1"),
        ("HEARTH_LINKER", "false"),
    ];
    let output = dry_run(&variables, "--lookup-timeout-ms 30 --staging-bytes 1KiB -- vllm serve m");
    let expected = json!({
        "addr": ["a:7400", "b:7400"], "load_timeout_ms": 500, "lookup_timeout_ms": 30, "staging_bytes": 1024,
        "harmless": ["VLLM_TEAM", "VLLM_SITE"],
    });
    assert_eq!(flag(&output, TRANSFER)["kv_connector_extra_config"], expected);
    assert_eq!(flag(&output, "--scheduling-policy"), "priority");
}

#[test]
fn the_variables_of_a_node_and_of_kubernetes_are_no_misspelt_settings() {
    let page = include_str!("../../../docs/reference/configuration.md");
    let words = page.split(|each: char| !(each.is_ascii_uppercase() || each == '_'));
    let mut names: Vec<&str> = words.filter(|word| word.starts_with("HEARTH_")).collect();
    assert!(names.contains(&"HEARTH_HOST_CAPACITY"), "{names:?}");
    // `hearth run` reads these itself.
    names.retain(|name| !["HEARTH_TLS_DIR", "HEARTH_CLUSTER_ID", "HEARTH_LOG"].contains(name));
    // The page also mentions the prefix alone.
    names.retain(|name| *name != "HEARTH_");
    names.extend([
        "HEARTH_PORT",
        "HEARTH_SERVICE_HOST",
        "HEARTH_PORT_7400_TCP_ADDR",
        "HEARTH_LINKER_SERVICE_HOST",
        "HEARTH_LINKER_PORT_5555_TCP",
        "HEARTH_RDMA",
        "HEARTH_CUDA",
    ]);
    let variables: Vec<_> = names.iter().map(|name| (*name, "1")).collect();
    dry_run(&variables, "-- vllm serve m").assert_printed(0, "HearthConnector");
}

#[test]
fn a_connector_for_prefill_and_decode_stays_the_first_member() {
    let nixl = r#"{"kv_connector":"NixlConnector","kv_role":"kv_consumer","engine_id":"e","kv_buffer_device":"cpu"}"#;
    let dotted = ["kv_connector NixlConnector", "kv_role=kv_consumer", "engine_id e", "kv_buffer_device cpu"];
    for own_flags in [
        format!("{TRANSFER} {nixl}"),
        format!("--kv_transfer_config={nixl}"),
        dotted.map(|key| format!("{TRANSFER}.{key}")).join(" "),
        format!(
            r#"{TRANSFER} {{"kv_connector":"MultiConnector","kv_connector_extra_config":{{"connectors":[{nixl}]}}}}"#
        ),
    ] {
        let output = dry_run(&[], &format!("-- vllm serve m {own_flags} --port 9"));
        assert_eq!(flag(&output, "--port"), 9);
        let transfer = flag(&output, TRANSFER);
        assert_eq!(transfer["kv_connector"], "MultiConnector");
        assert_eq!(
            (&transfer["engine_id"], &transfer["kv_load_failure_policy"]),
            (&json!("e"), &json!("recompute"))
        );
        let members = transfer["kv_connector_extra_config"]["connectors"].as_array().expect("a list");
        let [own, hearth] = &members[..] else { panic!("{transfer}") };
        assert_eq!(
            *own,
            json!({ "kv_connector": "NixlConnector", "kv_role": "kv_consumer", "kv_buffer_device": "cpu" })
        );
        assert_eq!(
            (&hearth["kv_connector"], &hearth["kv_role"]),
            (&json!("HearthConnector"), &json!("kv_consumer"))
        );
    }

    let by_dynamo = dry_run(&[], "-- python -m dynamo.vllm --disaggregation-mode decode");
    let by_hearth = dry_run(&[], "--role decode -- python -m dynamo.vllm");
    for name in [TRANSFER, "--disaggregation-mode"] {
        assert_eq!(flag(&by_dynamo, name), flag(&by_hearth, name));
    }
}

#[test]
fn any_other_connector_stays_before_that_of_hearth() {
    let names = |variables: &[(&str, &str)], arguments: &str| {
        let transfer = flag(&dry_run(variables, arguments), TRANSFER);
        let members = transfer["kv_connector_extra_config"]["connectors"].as_array().expect("a list");
        let names = members.iter().map(|member| member["kv_connector"].as_str().expect("a name"));
        names.collect::<Vec<_>>().join(" ")
    };
    let own = format!("-- vllm serve m {TRANSFER}.kv_connector");
    let offloading = "-- vllm serve m --kv-offloading-size 1";
    for (arguments, neighbours) in [
        (format!("{own} Own"), "Own"),
        (format!("--role decode {own} MooncakePullConnector"), "MooncakePullConnector"),
        (format!("--role decode {own} HiSparseConnector"), "NixlConnector HiSparseConnector"),
        (format!("--role decode {own} Own {TRANSFER}.kv_connector_module_path own"), "Own"),
        (format!("{offloading} --kv-offloading-backend lmcache"), "LMCacheMPConnector"),
    ] {
        assert_eq!(names(&[], &arguments), format!("{neighbours} HearthConnector"), "{arguments}");
    }
    let simple = names(&[("VLLM_USE_SIMPLE_KV_OFFLOAD", "1")], offloading);
    assert_eq!(simple, "SimpleCPUOffloadConnector HearthConnector");

    let checked = dry_run(&[], &format!("{own} NixlConnector {TRANSFER}.enable_kv_checksum true"));
    assert_eq!(flag(&checked, TRANSFER)["enable_kv_checksum"], true);
}

#[test]
fn hearth_becomes_the_last_tier_of_the_offloading_of_vllm() {
    let expected = flag(&dry_run(&[], "--host-memory 1GiB -- vllm serve m"), TRANSFER);
    let short_form = dry_run(&[], "-- vllm serve m --kv-offloading-size 1 --kv-offloading-backend native");
    assert_eq!(flag(&short_form, TRANSFER), expected);
    assert!(
        !short_form.out.contains("--kv-offloading"),
        "vLLM would replace the connector: {}",
        short_form.out
    );

    let own = json!({
        "kv_connector": "OffloadingConnector", "kv_role": "kv_both",
        "kv_connector_extra_config": { "cpu_bytes_to_use": 1 << 30, "secondary_tiers": [{ "type": "fs" }] },
    });
    let mut merged = flag(&dry_run(&[], &format!("-- vllm serve m {TRANSFER} {own}")), TRANSFER);
    let tiers = merged["kv_connector_extra_config"]["secondary_tiers"].as_array_mut().expect("a list");
    assert_eq!(tiers.remove(0), json!({ "type": "fs" }));
    assert_eq!(merged, expected);

    for (arguments, has_tokens) in [
        ("--host-memory 1GiB -- vllm serve m", Value::Null),
        ("--host-memory 1GiB --kv-events-port 5557 -- vllm serve m", json!(true)),
        ("--host-memory 1GiB -- vllm serve m --kv-events-config.enable_kv_cache_events true", json!(true)),
    ] {
        let transfer = flag(&dry_run(&[], arguments), TRANSFER);
        assert_eq!(
            transfer["kv_connector_extra_config"]["self_describing_kv_events"], has_tokens,
            "{arguments}"
        );
    }
}

#[test]
fn the_port_of_kv_events_is_on_loopback_unless_the_user_names_an_address() {
    for engine in ["vllm serve m", "sglang serve m", "python -m dynamo.vllm"] {
        assert!(!dry_run(&[], &format!("-- {engine}")).out.contains("kv-events-config"), "{engine}");
        for (given, host) in [("5557", "127.0.0.1"), ("10.0.0.7:5557", "10.0.0.7"), ("0.0.0.0:5557", "*")] {
            let output = dry_run(&[], &format!("--kv-events-port {given} -- {engine}"));
            let events = flag(&output, "--kv-events-config");
            assert_eq!(events["endpoint"], format!("tcp://{host}:5557"));
            assert_eq!(events["replay_endpoint"], format!("tcp://{host}:5573"));
            assert_eq!(events["bind"] == true, engine.starts_with("sglang"), "{events}");
        }
    }
    for invalid in ["0", "*:5557", "host:5557", "[::1]:5557", "10.0.0.7"] {
        let output = dry_run(&[], &format!("--kv-events-port {invalid} -- vllm serve m"));
        assert!(output.code != Some(0) && output.error.contains("an IPv4 address and a port"), "{invalid}");
    }
}

#[test]
fn the_own_page_size_and_keys_of_sglang_are_kept() {
    let own_keys = r#"{"tp_lcm_size":8,"prefetch_timeout_base":2}"#;
    let own_flags =
        format!("--page-size 16 --hicache-write-policy write_through {HICACHE_CONFIG} {own_keys}");
    let output = dry_run(&[], &format!("--prefetch-threshold 64 -- sglang serve m {own_flags}"));
    assert_eq!(flag(&output, "--page-size"), 16);
    assert_eq!(flag(&output, "--hicache-write-policy"), "write_through");
    let config = flag(&output, HICACHE_CONFIG);
    for (key, value) in [("tp_lcm_size", 8), ("prefetch_timeout_base", 2), ("prefetch_threshold", 64)] {
        assert_eq!(config[key], value, "{config}");
    }
    assert_eq!(config["class_name"], "HearthHiCache");
    assert_eq!(flag(&dry_run(&[], "-- sglang serve m"), "--page-size"), 64);
}

#[test]
fn a_decode_engine_of_sglang_gets_only_the_flags_that_its_cache_accepts() {
    let decode = "-- sglang serve m --disaggregation-mode decode";
    for (own_flag, has_hicache, has_storage) in [
        ("--disable-radix-cache", false, false),
        ("--disaggregation-decode-enable-offload-kvcache", false, true),
        ("--disaggregation-decode-enable-radix-cache", true, true),
    ] {
        let output = dry_run(&[], &format!("{decode} {own_flag}"));
        assert_eq!(flag(&output, "--page-size"), 64);
        assert_eq!(output.out.contains("--enable-hierarchical-cache"), has_hicache, "{own_flag}");
        assert_eq!(output.out.contains(HICACHE_CONFIG), has_storage, "{own_flag}");
    }
}

#[test]
fn sizes_and_lists_are_read_as_vllm_reads_them() {
    let options = format!("{TRANSFER}.kv_connector_extra_config");
    let own = r#"{"kv_connector":"OffloadingConnector","kv_connector_extra_config":{"a":1.5k,"b":"2K"}}"#;
    let keys = format!("{options}.cpu_bytes_to_use 1G {options}.c+ x,y {options}.c+ z");
    let output = dry_run(&[], &format!("-- vllm serve {TRANSFER} {own} {keys} -- model"));
    let merged = &flag(&output, TRANSFER)["kv_connector_extra_config"];
    assert_eq!((&merged["a"], &merged["b"]), (&json!(1_500), &json!("2K")));
    assert_eq!((&merged["cpu_bytes_to_use"], &merged["c"]), (&json!(1 << 30), &json!(["x", "y", "z"])));
    let words = output.json()["command"].take();
    assert!(words.as_array().expect("a list").ends_with(&[json!("--"), json!("model")]), "{words}");
}

#[test]
fn the_flags_in_the_file_of_an_engine_count_too() {
    let run_with_file = |arguments: &str, yaml: &str| {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        fs::write(&file, yaml).expect("a file");
        dry_run(&[], &format!("{arguments} {}", file.path().display()))
    };
    let dynamo = "-- python -m dynamo.sglang --disagg-config-key decode --disagg-config";
    run_with_file(dynamo, "decode:\n  hicache-storage-backend: mooncake")
        .assert_refused("SGLang has one store");
    run_with_file(dynamo, "prefill:\n  hicache-storage-backend: mooncake\ndecode:\n  port: 1")
        .assert_printed(0, "HearthHiCache");

    let with_file = |yaml| run_with_file("-- vllm serve m --config", yaml);
    with_file("port: 1\nport: 2").assert_refused("correct the file");
    with_file("kv-transfer-config.kv_connector: NixlConnector").assert_refused("move it to the command line");
    with_file("enable-prefix-caching: no").assert_refused("remove the flag");
    with_file("kv_transfer_config:\n  kv_connector: NixlConnector")
        .assert_refused("move it to the command line");
    with_file("enable-prefix-caching: false").assert_refused("remove the flag");
    with_file("prefix_caching_hash_algo: xxhash").assert_refused("set it to sha256_cbor");
    with_file("prefix_caching_hash_algo: sha256_cbor # ours\nother:\n  kv_transfer_config: 1")
        .assert_printed(0, "HearthConnector");
}

#[test]
fn a_mistake_is_an_error_with_its_fix_before_the_engine_starts() {
    for (arguments, fix) in [
        ("-- trtllm-serve m", "add --engine"),
        ("--engine vllm -- bash -lc vllm", "put `hearth run --` into that script"),
        ("--engine vllm -- bash -l -euo pipefail -cx vllm", "put `hearth run --` into that script"),
        ("--engine dynamo -- python -m dynamo.sglang", "does not match `-m dynamo.sglang`"),
        ("-- python -m dynamo.trtllm", "`python -m dynamo.trtllm` starts no engine"),
        ("-- env HEARTH_REVISION=v2 vllm serve m", "put that variable before `hearth run`"),
        ("-- CUDA_VISIBLE_DEVICES=0 vllm serve m", "put that variable before `hearth run`"),
        ("--host-memory 64 -- vllm serve m", "64GiB"),
        ("-- vllm serve m --kv-offloading-s 8", "write its name in full"),
        ("-- sglang serve m --disable-radix", "write its name in full"),
        ("-- sglang serve m --enable-flexkv", "SGLang has one store"),
        ("-- lmcache server", "starts no engine"),
        (
            "-- vllm serve m --kv-offloading-size 8 --kv-offloading-backend other",
            "neither native nor lmcache",
        ),
        (
            r#"-- vllm serve m --kv-transfer-config.kv_connector OffloadingConnector --kv-transfer-config.kv_connector_extra_config {"secondary_tiers":[{"type":"HearthTier"}]}"#,
            "adds that tier itself",
        ),
        ("--load-timout-ms 5 -- vllm serve m", "--load-timeout-ms"),
        ("--load-timeout-ms 0 -- vllm serve m", "use 1 to 600000 milliseconds"),
        ("--addr 10.0.0.1:port -- vllm serve m", "10.0.0.1:port"),
        ("--tls-dir /missing -- vllm serve m", "/missing"),
        ("--linker -- vllm serve m", "--linker (HEARTH_LINKER) cannot be used with vLLM"),
        ("--ring-bytes 1GiB -- vllm serve m --kv-offloading-size 8", "cannot be used with vLLM's cache"),
        ("--host-memory 1GiB -- vllm serve m --kv-offloading-size 8", "keep one of"),
        ("--kv-events-port 65530 -- vllm serve m", "choose a lower one"),
        ("--kv-events-port 5557 -- vllm serve m --kv-events-config {}", "remove one of them"),
        ("--priority -- vllm serve m --scheduling-policy fcfs", "set it to priority"),
        ("--role prefill -- python -m dynamo.vllm --disaggregation-mode decode", "set it to prefill"),
        ("-- vllm serve m --no-enable-prefix-caching", "remove the flag"),
        ("-- vllm serve m --prefix-caching-hash-algo=xxhash", "set it to sha256_cbor"),
        ("-- vllm serve m --kv-transfer-config {kv_connector:x}", "write a JSON object"),
        ("-- vllm serve m --kv-transfer-config", "it has no value"),
        ("-- vllm serve m --kv-transfer-config.kv_connector MultiConnector", "no list of connectors"),
        ("-- vllm serve m --kv-transfer-config.kv_load_failure_policy fail", "set it to \"recompute\""),
        ("-- vllm serve m --kv-transfer {}", "write its name in full"),
        (
            r#"--role prefill -- vllm serve m --kv-transfer-config {"kv_connector":"NixlConnector","kv_role":"kv_consumer"}"#,
            "the engine has the other role",
        ),
        ("-- sglang serve m --hicache-write-policy write_back", "set it to write_through"),
        ("-- sglang serve m --hicache-storage-backend mooncake", "SGLang has one store"),
        ("-- sglang serve m --disable-radix-cache", "remove the flag"),
        ("--linker -- sglang serve m --enable-hierarchical-cache", "the linker replaces HiCache"),
        (r#"-- sglang serve m --hicache-storage-backend-extra-config {"class_name":"X"}"#, "remove the key"),
    ] {
        dry_run(&[], arguments).assert_refused(fix);
    }

    for (misspelt, name) in [
        ("HEARTH_ADR", "HEARTH_ADDR"),
        ("HEARTH_ADDRESS", "HEARTH_ADDR"),
        ("HEARTH_REV", "HEARTH_REVISION"),
        ("HEARTH_LOAD_TIMEOUT", "HEARTH_LOAD_TIMEOUT_MS"),
    ] {
        dry_run(&[(misspelt, "1")], "-- vllm serve m").assert_refused(&format!("rename it to {name},"));
    }

    let not_installed = command(&[("PATH", "/missing")], "-- vllm serve m").output().expect("hearth runs");
    CommandOutput::from(not_installed).assert_refused("activate the engine's environment");
}
