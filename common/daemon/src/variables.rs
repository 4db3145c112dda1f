//! Checks environment variables with Hearth's prefix for stray white space, empty values and unknown names.
//!
//! An unknown variable is misspelt, or belongs to another release. It causes a warning rather than an error, because the
//! user's own scripts may set variables with the same prefix.

use std::os::unix::process::CommandExt;

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// The variables that `hearth` and the client libraries read, and `hearthd` does not. They often share one environment.
const CLIENT_VARIABLES: &[&str] = &[
    "HEARTH_ADDR",
    "HEARTH_API_KEY",
    "HEARTH_DEADLINE_MS",
    "HEARTH_ENGINE_API_KEY",
    "HEARTH_GPU_TRANSPORT",
    "HEARTH_HARMLESS",
    "HEARTH_HOST_MEMORY",
    "HEARTH_INSTANCE",
    "HEARTH_KV_EVENTS_PORT",
    "HEARTH_LINKER",
    "HEARTH_LOAD_TIMEOUT_MS",
    "HEARTH_LOOKUP_TIMEOUT_MS",
    "HEARTH_PREFETCH_THRESHOLD",
    "HEARTH_PREFETCH_TIMEOUT_BASE",
    "HEARTH_PREFETCH_TIMEOUT_PER_KI_TOKEN",
    "HEARTH_PRIORITY",
    "HEARTH_RDMA",
    "HEARTH_REVISION",
    "HEARTH_RING_BYTES",
    "HEARTH_ROLE",
    "HEARTH_RUN",
    "HEARTH_SAVE_TIMEOUT_MS",
    "HEARTH_SEGMENT_TOKENS",
    "HEARTH_STAGING_BYTES",
];
/// The prefix for all Hearth variables.
pub const HEARTH_PREFIX: &str = "HEARTH_";
/// The prefix for variables that only the gateway reads.
pub const GATEWAY_PREFIX: &str = "HEARTH_GATEWAY_";
/// A variable is a misspelt setting if it differs from one in at most one of this many letters.
const LETTERS_PER_TYPO: usize = 4;

/// Trims white space from Hearth's variables, such as the carriage returns from a file with Windows line endings. With a
/// carriage return in `HEARTH_REVISION`, an engine would silently share no blocks.
///
/// Safe Rust cannot change the environment, so the process replaces itself if a value changes. Call this first in `main`.
pub fn trim_variables() {
    let mut trimmed = Vec::new();
    for (name, value) in std::env::vars_os() {
        if let Some(text) = value.to_str()
            && name.to_string_lossy().starts_with(HEARTH_PREFIX)
            && text.trim() != text
        {
            trimmed.push((name, text.trim().to_owned()));
        }
    }
    if !trimmed.is_empty()
        && let Ok(program) = std::env::current_exe()
    {
        let error =
            std::process::Command::new(program).args(std::env::args_os().skip(1)).envs(trimmed).exec();
        eprintln!(
            "cannot remove the white space around the values of the {HEARTH_PREFIX} variables: {error}"
        );
    }
}

/// Adds the empty variables of `command` and its subcommands to an error, because clap names only their flags.
pub fn with_empty_variables(mut error: clap::Error, command: &Command) -> clap::Error {
    let arguments = command.get_subcommands().chain([command]).flat_map(Command::get_arguments);
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    for argument in arguments
        .filter(|argument| argument.get_long().is_some_and(|long| flag.starts_with(&format!("--{long}"))))
    {
        if let Some(name) = argument.get_env()
            && std::env::var_os(name).is_some_and(|value| value.is_empty())
        {
            let tip = format!("the variable {} is empty; give it a value, or unset it", name.display());
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
    }
    error
}

/// Logs the warnings from [`unknown_variables`].
pub fn warn_of_unknown_variables(command: &Command, prefix: &str) {
    for warning in unknown_variables(command, prefix) {
        tracing::warn!("{warning}");
    }
}

/// Returns a warning for each environment variable that starts with `prefix`, and is neither a `command` setting nor meant
/// for another binary. The warning omits the value, which could be a secret.
pub fn unknown_variables(command: &Command, prefix: &str) -> Vec<String> {
    let settings: Vec<&str> = command.get_arguments().filter_map(|arg| arg.get_env()?.to_str()).collect();
    let mut warnings = Vec::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if !is_service_link(&name, &value.to_string_lossy()) {
            warnings.extend(warning_for(&name, prefix, &settings));
        }
    }
    warnings
}

/// If `name` is a misspelling of a variable in `settings`, returns that variable. All settings start with [`HEARTH_PREFIX`].
pub fn nearest_setting<'a>(name: &str, settings: &[&'a str]) -> Option<&'a str> {
    let distances = settings.iter().map(|setting| (strsim::damerau_levenshtein(name, setting), *setting));
    let (distance, nearest) = distances.min()?;
    let distance_max = (nearest.trim_start_matches(HEARTH_PREFIX).len() / LETTERS_PER_TYPO).max(1);
    (distance <= distance_max).then_some(nearest)
}

/// Returns the warning for the variable `name`, or `None` if it needs none.
fn warning_for(name: &str, prefix: &str, settings: &[&str]) -> Option<String> {
    if !name.starts_with(prefix) || settings.contains(&name) {
        return None;
    }
    // The gateway checks its variables itself.
    let is_left_to_gateway = name.starts_with(GATEWAY_PREFIX) && prefix != GATEWAY_PREFIX;
    if is_left_to_gateway || CLIENT_VARIABLES.contains(&name) {
        return None;
    }
    // A name such as HEARTH_LOG_LEVEL extends that of a setting.
    let extended = settings.iter().copied().find(|setting| name.starts_with(&format!("{setting}_")));
    let question = match nearest_setting(name, settings).or(extended) {
        Some(setting) => format!(" (did you mean {setting}?)"),
        None => String::new(),
    };
    Some(format!(
        "the variable {name} is not a setting and has no effect{question}; CHANGELOG.md lists the renamed and \
         removed settings"
    ))
}

/// Returns whether Kubernetes sets a variable of this form for a Service such as `hearth` or `hearth-voters`.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_port = name.contains("_SERVICE_PORT") || name.contains("_PORT_") || value.starts_with("tcp://");
    is_port || name.ends_with("_SERVICE_HOST")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: &[&str] = &["HEARTH_HOST_CAPACITY", "HEARTH_REMOVE_DOWN_AFTER_S", "HEARTH_ZONE"];

    #[test]
    fn an_unknown_variable_is_named_with_the_setting_that_is_near() {
        let misspelt = warning_for("HEARTH_HOST_CAPACTY", HEARTH_PREFIX, SETTINGS).expect("a warning");
        assert!(misspelt.contains("HEARTH_HOST_CAPACTY is not a setting"), "{misspelt}");
        assert!(misspelt.contains("did you mean HEARTH_HOST_CAPACITY?"), "{misspelt}");

        let unrelated = warning_for("HEARTH_MADE_UP_AFTER_S", HEARTH_PREFIX, SETTINGS).expect("a warning");
        assert!(unrelated.contains("CHANGELOG.md"), "{unrelated}");
        assert!(!unrelated.contains("did you mean"), "{unrelated}");
    }

    #[test]
    fn settings_and_the_variables_of_other_programs_cause_no_warning() {
        for name in ["PATH", "HEARTH_ZONE", "HEARTH_ADDR", "HEARTH_GATEWAY_LISTEN"] {
            assert_eq!(warning_for(name, HEARTH_PREFIX, SETTINGS), None);
        }
        for name in ["HEARTH_PORT_7400_TCP_ADDR", "HEARTH_SERVICE_HOST", "HEARTH_VOTERS_SERVICE_PORT_HTTP"] {
            assert!(is_service_link(name, "7400"), "{name}");
        }
        for name in ["HEARTH_PORT", "HEARTH_GATEWAY_PORT"] {
            assert!(is_service_link(name, "tcp://10.0.0.1:7400") && !is_service_link(name, "7400"), "{name}");
        }
    }

    #[test]
    fn the_gateway_checks_only_its_own_prefix() {
        let warning = |name: &str| warning_for(name, GATEWAY_PREFIX, &["HEARTH_GATEWAY_ENGINES"]);
        assert!(warning("HEARTH_GATEWAY_ENGINE").is_some());
        assert_eq!(warning("HEARTH_ZONE"), None);
    }

    #[test]
    fn every_variable_of_the_command_line_is_known() {
        let node_page = include_str!("../../../docs/reference/configuration.md");
        let cli_page = include_str!("../../../docs/reference/cli.md");
        let words = cli_page.split(|each: char| !(each.is_ascii_uppercase() || each == '_'));
        for name in words.filter(|word| word.starts_with(HEARTH_PREFIX) && *word != HEARTH_PREFIX) {
            let is_node_setting = node_page.contains(&format!("`{name}`"));
            assert!(is_node_setting || CLIENT_VARIABLES.contains(&name), "add {name} to CLIENT_VARIABLES");
        }
    }
}
