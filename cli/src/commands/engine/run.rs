//! `run`: starts an engine with Hearth's flags, in place of this process.

use std::collections::BTreeMap;
use std::path::Path;

use clap::CommandFactory;
use hearth_daemon::variables::nearest_setting;

use super::flags::{self, ClusterAccess, CommandLine};
use super::launch::{Launch, VariableValue};
use crate::args::{Arguments, ConnectionArgs, Engine, OutputFormat, RunArgs};
use crate::exit::{BadRequest, ExitStatus};

/// The shells whose `-c` takes a whole command as one word, to which no flag can be added.
const SHELLS: [&str; 4] = ["sh", "bash", "dash", "zsh"];

/// Replaces this process by the engine, or prints its command. It calls no node, so the engine can start before the cluster.
pub(crate) fn run_engine(
    format: OutputFormat,
    args: RunArgs,
    connection: &ConnectionArgs,
) -> anyhow::Result<ExitStatus> {
    let setting_variables = setting_variables();
    check_variables(&setting_variables)?;
    if connection.cluster_id.is_some() {
        eprintln!(
            "hearth: warning: an engine does not check --cluster-id; use TLS to keep it out of other clusters"
        );
    }
    let (engine, program_length) = find_engine(&args.command, args.engine)?;
    let mut words = args.command;
    let mut command_line = CommandLine::new(words.split_off(program_length))?;
    check_assignments(&words, &setting_variables)?;
    let cluster = ClusterAccess::new(connection.addresses(), connection.tls_dir.as_deref())?;
    flags::add_flags(engine, &args.settings, &cluster, &mut command_line)?;
    words.extend(command_line.words());

    let launch = Launch { words, variables: plugin_variables(engine) };
    if args.dry_run {
        return launch.print(format);
    }
    Err(launch.exec("activate the engine's environment"))
}

/// Returns the engine that a command starts, and the number of words before the engine's arguments. Other commands may
/// precede the engine, as in `numactl --membind 0 vllm serve`.
fn find_engine(words: &[String], chosen: Option<Engine>) -> Result<(Engine, usize), BadRequest> {
    for (index, pair) in words.windows(2).enumerate() {
        let program = Path::new(&pair[0]).file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let argument = pair[1].as_str();
        if SHELLS.contains(&program) && has_inline_script(&words[index + 1..]) {
            return Err(BadRequest(format!(
                "flags cannot be added to the script of `{program} -c`; put `hearth run --` into that script"
            )));
        }
        let engine = match (program, argument) {
            ("vllm", "serve") => Engine::Vllm,
            ("-m", module) if module.starts_with("vllm.entrypoints.") => Engine::Vllm,
            ("-m", "dynamo.vllm") => Engine::Dynamo,
            ("sglang", "serve") | ("-m", "sglang.launch_server" | "dynamo.sglang") => Engine::Sglang,
            _ => continue,
        };
        if chosen.is_some_and(|chosen| chosen != engine) {
            let program = pair.join(" ");
            return Err(BadRequest(format!("--engine does not match `{program}`; remove it")));
        }
        return Ok((engine, index + 2));
    }

    let Some(engine) = chosen else {
        let shown_count = if words.get(1).is_some_and(|word| word == "-m") { 3 } else { 2 };
        return Err(BadRequest(format!(
            "`{}` starts no engine that Hearth knows; use `vllm serve`, `sglang serve`, `python -m dynamo.vllm` or \
             `python -m dynamo.sglang`. For a script that passes its arguments to one, add --engine",
            words[..words.len().min(shown_count)].join(" ")
        )));
    };
    // The script may follow a launcher, as in `uv run -- serve.py`.
    let script_index =
        words[..words.len() - 1].iter().rposition(|word| word == "--").map_or(0, |index| index + 1);
    Ok((engine, script_index + 1))
}

/// Returns whether the arguments of a shell have the option `-c`, alone or in a group such as `-lc`.
fn has_inline_script(arguments: &[String]) -> bool {
    // The option `-o` has a value, as in `-euo pipefail`.
    let mut is_value = false;
    for argument in arguments {
        let is_short_option = argument.starts_with('-') && !argument.starts_with("--");
        if is_short_option && argument.contains('c') {
            return true;
        }
        if !argument.starts_with('-') && !is_value {
            return false;
        }
        is_value = is_short_option && argument.ends_with('o');
    }
    false
}

/// Returns the names of the variables that this command reads.
fn setting_variables() -> Vec<String> {
    let mut program = Arguments::command();
    program.build();
    let arguments = program.find_subcommand("run").expect("this is that command").get_arguments();
    arguments.filter_map(|argument| Some(argument.get_env()?.to_str()?.to_owned())).collect()
}

/// Fails if the words before the engine's arguments set a variable that this command needs, as in `env HEARTH_RUN=a vllm`.
/// Also fails if they start with any variable, which only a shell would set.
fn check_assignments(program_words: &[String], setting_variables: &[String]) -> Result<(), BadRequest> {
    for (index, word) in program_words.iter().enumerate() {
        let Some((name, _)) = word.split_once('=') else { continue };
        let is_needed = setting_variables.iter().any(|known| known == name) || name.ends_with("_PLUGINS");
        if is_needed || (index == 0 && !name.contains('/')) {
            return Err(BadRequest(format!(
                "the command sets {name}; put that variable before `hearth run`"
            )));
        }
    }
    Ok(())
}

/// Fails if an environment variable looks like a misspelled setting, because the engine would start with the default. Other
/// variables with the prefix pass, because the node, Kubernetes and the user's scripts set some.
fn check_variables(setting_variables: &[String]) -> Result<(), BadRequest> {
    let mut known_names: Vec<&str> = setting_variables.iter().map(String::as_str).collect();
    known_names.push(hearth_fabric::SOCKET_DIR_VARIABLE);

    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if !name.starts_with("HEARTH_") || known_names.contains(&&*name) {
            continue;
        }
        if let Some(known) = intended_name(&name, &known_names) {
            return Err(BadRequest(format!(
                "the variable {name} is not a setting; rename it to {known}, or unset it"
            )));
        }
    }
    Ok(())
}

/// Returns the variable among `known_names` of which `name` is a misspelt, shorter or longer form.
fn intended_name<'a>(name: &str, known_names: &[&'a str]) -> Option<&'a str> {
    if let Some(nearest) = nearest_setting(name, known_names) {
        return Some(nearest);
    }
    // Kubernetes sets such variables for each Service, whose name may be that of a setting, such as `hearth-linker`.
    if name.contains("_SERVICE_") || name.contains("_PORT") {
        return None;
    }
    known_names.iter().copied().find(|known| name.starts_with(known) || known.starts_with(name))
}

/// Returns the variables that must change for the engine. If a variable lists its plugins, the list needs that of Hearth,
/// which reserves GPU memory before the engine sizes its cache.
fn plugin_variables(engine: Engine) -> BTreeMap<&'static str, VariableValue> {
    let name = match engine {
        Engine::Vllm | Engine::Dynamo => "VLLM_PLUGINS",
        Engine::Sglang => "SGLANG_PLUGINS",
    };
    let Ok(list) = std::env::var(name) else { return BTreeMap::new() };
    let mut plugins: Vec<&str> = list.split(',').filter(|plugin| !plugin.is_empty()).collect();
    // With an empty list, SGLang loads all plugins, and vLLM none.
    if plugins.contains(&"hearth") || (plugins.is_empty() && engine == Engine::Sglang) {
        return BTreeMap::new();
    }
    plugins.push("hearth");
    BTreeMap::from([(name, VariableValue::Text(plugins.join(",")))])
}
