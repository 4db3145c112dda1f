//! A command that replaces this process, or that is printed for a shell instead.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::Command;

use serde_json::{Map, json};

use super::flags::quote_for_shell;
use crate::args::OutputFormat;
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// A command with the variables that it needs in addition to those of this process.
pub(super) struct Launch {
    /// The executable and its arguments.
    pub(super) words: Vec<String>,
    pub(super) variables: BTreeMap<&'static str, VariableValue>,
}

/// The value of an environment variable.
pub(super) enum VariableValue {
    Text(String),
    /// The value of the variable with this name. It is printed as a reference, because it may be a secret.
    CopyOf(&'static str),
}

impl Launch {
    /// Replaces this process with the command. Returns only if that fails, with an error that ends with `fix`.
    pub(super) fn exec(self, fix: &str) -> anyhow::Error {
        let mut command = Command::new(&self.words[0]);
        command.args(&self.words[1..]);
        for (name, value) in self.variables {
            match value {
                VariableValue::Text(text) => command.env(name, text),
                VariableValue::CopyOf(source) => {
                    command.env(name, std::env::var_os(source).unwrap_or_default())
                }
            };
        }
        BadRequest(format!("cannot start {}: {}; {fix}", self.words[0], command.exec())).into()
    }

    /// Prints the command as one line for a POSIX shell, or as JSON.
    pub(super) fn print(self, format: OutputFormat) -> anyhow::Result<ExitStatus> {
        let mut line = String::new();
        let mut variables = Map::new();
        for (name, value) in self.variables {
            match value {
                VariableValue::Text(text) => {
                    variables.insert(name.into(), json!(text));
                    line += &format!("{name}={} ", quote_for_shell(&[text]));
                }
                VariableValue::CopyOf(source) => {
                    variables.insert(name.into(), json!({ "copy_of": source }));
                    line += &format!("{name}=\"${source}\" ");
                }
            }
        }
        match format {
            OutputFormat::Json => {
                output::print_json(&json!({ "command": self.words, "variables": variables }))?;
            }
            OutputFormat::Table => output::print_verbatim(line + &quote_for_shell(&self.words)),
        }
        Ok(ExitStatus::Done)
    }
}
