//! Settings sources, in precedence order: flags, environment variables, a TOML file and defaults. `hearthd` and the gateway
//! use this module.
//!
//! A daemon declares each setting as one field in a [`clap::Args`], under the help heading [`FIXED`] or [`RELOADED`]. The
//! setting's key in the file is its flag name, with underscores. File values are passed to clap as additional flags, so one
//! parser validates all sources. The daemon checks how settings combine, and applies changes.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches};
use hearth_text::{list, path};
use toml::{Table, Value};

use crate::variables::with_empty_variables;

/// Help heading for the settings that are read only at startup.
pub const FIXED: &str = "Settings that need a restart";
/// Help heading for the settings that a running process reloads when its file changes.
pub const RELOADED: &str = "Settings that apply when the file changes";

/// A process's command line and environment, plus the settings file's values once they are merged.
#[derive(Clone, Default)]
pub struct SettingSources {
    command: Command,
    /// The command line, starting with the binary name.
    arguments: Vec<OsString>,
    /// The values of the command line, the environment and the defaults.
    without_file: ArgMatches,
    /// The values of all sources.
    with_file: ArgMatches,
}

/// Error in the settings file.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum SettingsFileError {
    /// The file cannot be read.
    #[error("cannot read the settings file {}: {source}; check --config", path.display())]
    Unreadable { path: PathBuf, source: std::io::Error },
    /// The file is not TOML, or has an unknown key or an invalid value.
    #[error("the settings file {} is invalid: {problem}", path.display())]
    Invalid { path: PathBuf, problem: String },
}

impl SettingSources {
    /// Parses a command line and the environment. `command` must have the argument `config`, the settings file path.
    ///
    /// # Errors
    /// A flag is unknown, a value is invalid, or the user asks for help. [`clap::Error::exit`] prints the message.
    pub fn parse(
        mut command: Command,
        arguments: impl IntoIterator<Item = impl Into<OsString>>,
    ) -> Result<Self, clap::Error> {
        let arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
        let matches = command
            .try_get_matches_from_mut(&arguments)
            .map_err(with_changelog_tip)
            .map_err(|error| with_empty_variables(error, &command))?;
        Ok(Self { command, arguments, without_file: matches.clone(), with_file: matches })
    }

    /// Returns whether the command line or the environment sets the field with this name.
    fn overrides_file(&self, field: &str) -> bool {
        is_given(&self.without_file, field)
    }

    /// Returns the settings file's content, or an empty table if no file is configured.
    ///
    /// # Errors
    /// The file cannot be read, or is not TOML.
    pub fn read_file(&self) -> Result<Table, SettingsFileError> {
        let Some(path) = self.file() else { return Ok(Table::new()) };
        let text = hearth_text::file::read(path)
            .map_err(|source| SettingsFileError::Unreadable { path: path.to_owned(), source })?;
        let table: Table = text.parse().map_err(|error: toml::de::Error| {
            // The parser's own message quotes the whole line, which could contain a secret.
            let line = match error.span() {
                Some(span) => text[..span.start].matches('\n').count() + 1,
                None => 0,
            };
            self.invalid_file(format!("line {line}: {}", error.message()))
        })?;
        // A comment may have any encoding. A damaged value would name another directory, or be another salt.
        for (key, value) in &table {
            if value.to_string().contains(char::REPLACEMENT_CHARACTER) {
                return Err(
                    self.invalid_file(format!("`{key}` has invalid characters; save the file as UTF-8"))
                );
            }
        }
        Ok(table)
    }

    /// Combines the command line and the environment with the values in `file`, and returns the result. Values from a
    /// previously merged file are dropped. `own_keys` are file keys that have no flag, and that the caller reads itself.
    ///
    /// # Errors
    /// The file has an unknown key or an invalid value.
    pub fn merge(&self, file: &Table, own_keys: &[&str]) -> Result<Self, SettingsFileError> {
        let file_flags = self.file_flags(file, own_keys)?;
        // The file's flags come first, because the command line may end with `--`.
        let (program, given_flags) = self.arguments.split_at(1);
        let arguments = [program, &file_flags, given_flags].concat();

        let mut merged = self.clone();
        let matches = merged.command.try_get_matches_from_mut(arguments);
        // The command line and the environment were valid without the file, so the file causes any error.
        merged.with_file = matches.map_err(|error| self.invalid_file(summarize(&error)))?;
        Ok(merged)
    }

    /// Converts the values in `file` to command line flags, so that clap can check them. Skips `own_keys`, and the settings
    /// that the command line or the environment overrides. Fails for an unknown key, or a value with the wrong TOML type.
    fn file_flags(&self, file: &Table, own_keys: &[&str]) -> Result<Vec<OsString>, SettingsFileError> {
        let mut file_flags = Vec::new();
        for (key, value) in file {
            if own_keys.contains(&key.as_str()) {
                continue;
            }
            let Some(setting) = self.declared().find(|setting| key_of(setting) == *key) else {
                let mut keys: Vec<String> = self.declared().map(key_of).collect();
                keys.extend(own_keys.iter().map(ToString::to_string));
                let problem = format!("`{key}` is not a setting; use one of {}", keys.join(", "));
                return Err(self.invalid_file(problem));
            };
            let flags =
                to_flags(setting, value).map_err(|fix| self.invalid_file(format!("`{key}` {fix}")))?;
            if !self.overrides_file(setting.get_id().as_str()) {
                file_flags.extend(flags);
            }
        }
        Ok(file_flags)
    }

    /// Returns the parsed settings. `S` must be the type that declared the command's arguments.
    pub fn settings<S: FromArgMatches>(&self) -> S {
        S::from_arg_matches(&self.with_file).expect("clap has checked the arguments that this type declares")
    }

    /// Returns every setting's value, including the defaults, as a file that [`Self::merge`] accepts.
    pub fn to_table(&self) -> Table {
        let mut table = Table::new();
        for setting in self.declared() {
            let Some(texts) = self.with_file.get_raw(setting.get_id().as_str()) else { continue };
            // In a file, a default would count as given, and conflict with the setting that replaces it.
            let conflicting = self.command.get_arg_conflicts_with(setting);
            if conflicting.iter().any(|other| is_given(&self.with_file, other.get_id().as_str())) {
                continue;
            }
            let text = texts.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(",");
            let switch = self.with_file.try_get_one::<bool>(setting.get_id().as_str());
            let value = if let Ok(Some(is_on)) = switch {
                Value::Boolean(*is_on)
            } else if is_list(setting) {
                Value::Array(list::split(&text).map(to_value).collect())
            } else {
                to_value(text.trim())
            };
            table.insert(key_of(setting), value);
        }
        table
    }

    /// Returns the keys of the settings under `heading` whose values differ from those in `earlier`.
    pub fn changed_keys(&self, earlier: &Self, heading: &str) -> Vec<String> {
        let mut keys = Vec::new();
        for setting in self.declared().filter(|setting| setting.get_help_heading() == Some(heading)) {
            let field = setting.get_id().as_str();
            let new_texts = self.with_file.get_raw(field).unwrap_or_default();
            let old_texts = earlier.with_file.get_raw(field).unwrap_or_default();
            if new_texts.ne(old_texts) {
                keys.push(key_of(setting));
            }
        }
        keys
    }

    /// Returns the error for invalid content in the settings file.
    pub fn invalid_file(&self, problem: String) -> SettingsFileError {
        SettingsFileError::Invalid { path: self.file().map(Path::to_owned).unwrap_or_default(), problem }
    }

    fn file(&self) -> Option<&Path> {
        self.without_file.get_one::<PathBuf>("config").map(PathBuf::as_path)
    }

    /// Returns the arguments that are settings. The others, such as `--config` and `--help`, have no key in the file.
    fn declared(&self) -> impl Iterator<Item = &Arg> {
        self.command.get_arguments().filter(|arg| matches!(arg.get_help_heading(), Some(FIXED | RELOADED)))
    }
}

impl fmt::Debug for SettingSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SettingSources")
    }
}

/// Returns the parser for a setting that is a path. It expands `~` and variables.
pub fn path_value() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(path::expand)
}

/// Returns the parser for a data file path. It expands only `~`.
pub fn data_path_value() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(path::expand_home)
}

/// A parser whose errors omit the value, because a URL may have a password.
#[derive(Clone)]
pub struct WithoutEcho<F>(pub F);

impl<T, F> TypedValueParser for WithoutEcho<F>
where
    T: Clone + Send + Sync + 'static,
    F: Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static,
{
    type Value = T;

    fn parse_ref(&self, command: &Command, argument: Option<&Arg>, value: &OsStr) -> Result<T, clap::Error> {
        (self.0)(&value.to_string_lossy()).map_err(|problem| {
            let name = argument.map(ToString::to_string).unwrap_or_default();
            clap::Error::raw(ErrorKind::ValueValidation, format!("invalid value for '{name}': {problem}\n"))
                .with_cmd(command)
        })
    }
}

/// Returns a clap error's message as one line, without the usage text.
pub fn summarize(error: &clap::Error) -> String {
    let text = error.to_string();
    let first_paragraph = text.trim_start_matches("error: ").lines().take_while(|line| !line.is_empty());
    first_paragraph.map(str::trim).collect::<Vec<_>>().join(" ")
}

/// Adds a tip to the error for an unknown flag. If the flag was removed, the most similar one need not be its successor.
fn with_changelog_tip(mut error: clap::Error) -> clap::Error {
    if error.kind() == ErrorKind::UnknownArgument {
        let tip = "CHANGELOG.md lists the renamed and removed settings".into();
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    }
    error
}

/// Whether a field has a value from a flag or an environment variable, and not only its default.
fn is_given(matches: &ArgMatches, field: &str) -> bool {
    matches!(matches.value_source(field), Some(ValueSource::CommandLine | ValueSource::EnvVariable))
}

fn is_list(setting: &Arg) -> bool {
    matches!(setting.get_action(), ArgAction::Append)
}

fn flag_of(setting: &Arg) -> &str {
    setting.get_long().expect("every setting has a long flag")
}

/// Returns a setting's key in the file: its flag name, with underscores instead of hyphens.
fn key_of(setting: &Arg) -> String {
    flag_of(setting).replace('-', "_")
}

/// Converts the value that the file has for `setting` to flags: one per list element, and none for a switch that is `false`.
///
/// An array for a setting that is one comma-separated list becomes that list.
///
/// The error describes the required type, as the end of a sentence that starts with the key. It omits the value, which could
/// be a secret.
fn to_flags(setting: &Arg, value: &Value) -> Result<Vec<OsString>, &'static str> {
    let flag = flag_of(setting);
    if matches!(setting.get_action(), ArgAction::SetTrue) {
        return match value {
            Value::Boolean(true) => Ok(vec![format!("--{flag}").into()]),
            Value::Boolean(false) => Ok(Vec::new()),
            _ => Err("must be true or false"),
        };
    }
    let items = match value {
        Value::Array(items) if is_list(setting) || takes_commas(setting) => items.as_slice(),
        single => std::slice::from_ref(single),
    };
    let mut texts = Vec::new();
    for item in items {
        let text = match item {
            Value::String(text) => text.clone(),
            Value::Integer(number) => number.to_string(),
            Value::Float(number) => number.to_string(),
            Value::Boolean(is_on) if setting.get_value_parser().type_id() == TypeId::of::<bool>() => {
                is_on.to_string()
            }
            Value::Boolean(_) => return Err("is not a switch; write its value in quotes, such as \"off\""),
            Value::Datetime(_) | Value::Array(_) | Value::Table(_) => {
                return Err("must be a string, a number, true or false");
            }
        };
        texts.push(text);
    }
    if !is_list(setting) {
        texts = vec![texts.join(",")];
    }
    Ok(texts.iter().map(|text| format!("--{flag}={text}").into()).collect())
}

/// Whether the help of a setting shows a comma-separated list, such as `NAME[,NAME]...`.
fn takes_commas(setting: &Arg) -> bool {
    setting.get_value_names().is_some_and(|names| names.iter().any(|name| name.ends_with("...")))
}

/// Returns the value of a flag as TOML, with quotes unless it is a number.
fn to_value(text: &str) -> Value {
    match text.parse::<i64>() {
        // A name such as 007 must keep its zeros.
        Ok(number) if number.to_string() == text => Value::Integer(number),
        _ => Value::String(text.to_owned()),
    }
}
