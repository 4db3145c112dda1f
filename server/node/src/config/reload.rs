//! Settings file reloads. This module detects and logs changes, and the running node applies them.

use hearth_daemon::settings::{FIXED, RELOADED, SettingSources};

use super::Config;

/// The settings file of a running node.
pub(crate) struct SettingsFile {
    started_with: SettingSources,
    /// The latest valid settings.
    current: SettingSources,
    /// The error in the file, which is logged once.
    problem: Option<String>,
}

impl SettingsFile {
    /// Remembers the settings with which the node has started, so that [`Self::reload`] can detect changes of their file.
    pub(crate) fn new(started_with: Config) -> Self {
        Self { current: started_with.sources.clone(), started_with: started_with.sources, problem: None }
    }

    /// Reads the settings file again. If settings have changed, passes the new configuration to `apply`, and logs which
    /// changes are in effect and which need a restart. If the file is invalid, the previous settings stay, and the error
    /// is logged once.
    pub(crate) fn reload(&mut self, apply: impl FnOnce(&Config)) {
        let config = match Config::read(&self.started_with) {
            Ok(config) => config,
            Err(error) => {
                let problem = error.to_string();
                if self.problem.as_ref() != Some(&problem) {
                    tracing::error!("the previous settings stay in use: {problem}");
                }
                self.problem = Some(problem);
                return;
            }
        };

        // The log confirms a corrected file even if it has the previous settings.
        let was_invalid = self.problem.take().is_some();
        if !was_invalid && config.sources.to_table() == self.current.to_table() {
            return;
        }

        apply(&config);
        let applied_keys = config.sources.changed_keys(&self.current, RELOADED);
        tracing::info!(applied = %applied_keys.join(","), "reloaded the settings file");
        let keys_needing_restart = config.sources.changed_keys(&self.started_with, FIXED);
        if !keys_needing_restart.is_empty() {
            tracing::warn!("changes to these settings need a restart: {}", keys_needing_restart.join(", "));
        }
        self.current = config.sources;
    }
}
