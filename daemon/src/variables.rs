//! The check for environment variables that look like settings, but that no part of Hearth reads.
//!
//! Such a variable is misspelt, or belongs to another release. It causes a warning and no error, because the user's own
//! scripts may set variables with the same prefix.

use clap::Command;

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
/// The prefix of all variables of Hearth.
pub const HEARTH_PREFIX: &str = "HEARTH_";
/// The prefix of the variables that only the gateway reads.
pub const GATEWAY_PREFIX: &str = "HEARTH_GATEWAY_";
/// A variable is a misspelt setting if it differs from one in at most one of this many letters.
const LETTERS_PER_TYPO: usize = 4;

/// Logs a warning for each variable of this process that starts with `prefix`, and is neither a setting of `command` nor
/// meant for another program. The warning omits the value, which could be a secret.
pub fn warn_of_unknown_variables(command: &Command, prefix: &str) {
    let settings: Vec<&str> = command.get_arguments().filter_map(|arg| arg.get_env()?.to_str()).collect();
    for (name, _) in std::env::vars_os() {
        if let Some(warning) = warning_for(&name.to_string_lossy(), prefix, &settings) {
            tracing::warn!("{warning}");
        }
    }
}

/// Returns the variable among `settings` of which `name` is a misspelt form. All settings start with [`HEARTH_PREFIX`].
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
    if is_left_to_gateway || CLIENT_VARIABLES.contains(&name) || is_service_link(name) {
        return None;
    }
    let question = match nearest_setting(name, settings) {
        Some(setting) => format!(" (did you mean {setting}?)"),
        None => String::new(),
    };
    Some(format!(
        "the variable {name} is not a setting and has no effect{question}; CHANGELOG.md lists the renamed and \
         removed settings"
    ))
}

/// Returns whether Kubernetes sets a variable of this form for a Service such as `hearth` or `hearth-voters`.
fn is_service_link(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST") || name.ends_with("_PORT") || name.contains("_PORT_")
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
        for name in [
            "PATH",
            "HEARTH_ZONE",
            "HEARTH_ADDR",
            "HEARTH_GATEWAY_LISTEN",
            "HEARTH_PORT",
            "HEARTH_PORT_7400_TCP_ADDR",
            "HEARTH_SERVICE_HOST",
            "HEARTH_VOTERS_SERVICE_PORT_HTTP",
        ] {
            assert_eq!(warning_for(name, HEARTH_PREFIX, SETTINGS), None);
        }
    }

    #[test]
    fn the_gateway_checks_only_its_own_prefix() {
        let warning = |name: &str| warning_for(name, GATEWAY_PREFIX, &["HEARTH_GATEWAY_ENGINES"]);
        assert!(warning("HEARTH_GATEWAY_ENGINE").is_some());
        assert_eq!(warning("HEARTH_GATEWAY_PORT"), None);
        assert_eq!(warning("HEARTH_ZONE"), None);
    }

    #[test]
    fn every_variable_of_the_command_line_is_known() {
        let node_page = include_str!("../../docs/reference/configuration.md");
        let cli_page = include_str!("../../docs/reference/cli.md");
        let words = cli_page.split(|each: char| !(each.is_ascii_uppercase() || each == '_'));
        for name in words.filter(|word| word.starts_with(HEARTH_PREFIX) && *word != HEARTH_PREFIX) {
            let is_node_setting = node_page.contains(&format!("`{name}`"));
            assert!(is_node_setting || CLIENT_VARIABLES.contains(&name), "add {name} to CLIENT_VARIABLES");
        }
    }
}
