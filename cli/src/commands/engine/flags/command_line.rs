//! An engine's command line: the user's arguments, and the flags that Hearth adds.
//!
//! Flags are named without their leading dashes. They are parsed as vLLM and SGLang parse them: with a value after a space or
//! `=`, with dashes or underscores, and the last of several wins.

use std::collections::BTreeMap;

use regex::{Captures, Regex};
use serde_json::{Map, Value};
use yaml_rust2::{Yaml, YamlLoader};

use super::Adapter;
use crate::exit::BadRequest;

/// The arguments of an engine.
#[derive(Debug, Default)]
pub(crate) struct CommandLine {
    /// The user's arguments, except those that Hearth has merged into its own flags.
    own_words: Vec<String>,
    /// The flags of Hearth, in their order.
    added_flags: Vec<(&'static str, Value)>,
    /// The user's words from `--` on, which the engine does not read as flags.
    trailing_words: Vec<String>,
    /// The flags that the file of the user's `--config` sets, each with its value if that is a text.
    file_flags: BTreeMap<String, Option<String>>,
    /// The flags that Hearth forbids or merges, and would overlook under a shorter name.
    checked_flags: Vec<&'static str>,
}

/// The reason why an engine cannot start with Hearth. The user must fix the command.
#[derive(Debug, thiserror::Error)]
pub(super) enum FlagError {
    #[error(
        "--{} (HEARTH_{}) cannot be used with {adapter}; remove it",
        setting.replace('_', "-"),
        setting.to_uppercase()
    )]
    Inapplicable { setting: &'static str, adapter: Adapter },
    #[error("the engine's {found} contradicts Hearth: {fix}")]
    Contradiction { found: String, fix: String },
    #[error("the engine's --{flag} is invalid: {problem}")]
    Invalid { flag: &'static str, problem: String },
    #[error(
        "Hearth cannot merge its flags with {flag} in the engine's config file; move it to the command line"
    )]
    InConfigFile { flag: &'static str },
    #[error("the engine may read --{found} as --{flag}, which concerns Hearth; write its name in full")]
    Abbreviated { found: String, flag: &'static str },
    #[error("--kv-events-port {port} leaves no port above it for event replay; choose a lower one")]
    NoReplayPort { port: u16 },
}

impl FlagError {
    pub(super) fn contradiction(found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::Contradiction { found: found.into(), fix: fix.into() }
    }
}

/// One use of a flag among the user's words.
struct FlagUse {
    /// The index of the flag's word.
    index: usize,
    /// 2 if the value is a word of its own, and else 1.
    word_count: usize,
    /// The keys after the name, as in `--name.key.inner_key`.
    keys: Vec<String>,
    value: Option<String>,
}

impl CommandLine {
    /// Takes the arguments that follow the engine's command, and reads the config file that they name.
    ///
    /// # Errors
    /// That file has no valid flags. The engine may still accept it, and Hearth's flags would then replace its values.
    pub(crate) fn new(mut own_words: Vec<String>) -> Result<Self, BadRequest> {
        let flags_end = own_words.iter().position(|word| word == "--").unwrap_or(own_words.len());
        let trailing_words = own_words.split_off(flags_end);
        let mut command = Self { own_words, trailing_words, ..Self::default() };

        let Some((path, section)) = command.config_file() else { return Ok(command) };
        // The engine reports a file that cannot be read.
        let Ok(text) = hearth_text::file::read(path.as_ref()) else { return Ok(command) };
        command.file_flags = parse_flags(&text, section.as_deref()).map_err(|problem| {
            BadRequest(format!(
                "cannot read the engine's flags in {path}: {problem}; correct the file, or move them to the command line"
            ))
        })?;
        Ok(command)
    }

    /// Returns the path of the engine's YAML config file. Dynamo's SGLang worker can use one section of a file.
    ///
    /// *Source*: `dynamo.sglang` 1.6.1.
    fn config_file(&self) -> Option<(String, Option<String>)> {
        let setting = |flag, variable| self.value(flag).or_else(|| std::env::var(variable).ok());
        let path = setting("disagg-config", "DYN_SGL_DISAGG_CONFIG");
        let section = setting("disagg-config-key", "DYN_SGL_DISAGG_CONFIG_KEY");
        match (path, section) {
            (Some(path), Some(section)) => Some((path, Some(section))),
            _ => Some((self.value("config")?, None)),
        }
    }

    /// Returns the flags that Hearth has added, each with its value. A flag without a value has `true`.
    pub(crate) fn added_flags(&self) -> &[(&'static str, Value)] {
        &self.added_flags
    }

    /// Returns the words of each flag that Hearth has added.
    pub(crate) fn added_words(&self) -> impl Iterator<Item = Vec<String>> {
        self.added_flags.iter().map(|(name, value)| match value {
            Value::Bool(true) => vec![format!("--{name}")],
            Value::String(text) => vec![format!("--{name}"), text.clone()],
            other => vec![format!("--{name}"), other.to_string()],
        })
    }

    /// Returns all arguments of the engine.
    pub(crate) fn words(&self) -> Vec<String> {
        let mut words = self.own_words.clone();
        words.extend(self.added_words().flatten());
        words.extend_from_slice(&self.trailing_words);
        words
    }

    /// Fails if the user has abbreviated a flag that Hearth adds, merges or forbids. The engines accept abbreviations.
    pub(super) fn check_abbreviations(&self) -> Result<(), FlagError> {
        for own_flag in self.own_words.iter().filter_map(|word| word.strip_prefix("--")) {
            let found = own_flag.split(['=', '.']).next().unwrap_or_default().replace('_', "-");
            for flag in self.added_flags.iter().map(|(flag, _)| flag).chain(&self.checked_flags) {
                if flag.starts_with(&found) && *flag != found {
                    return Err(FlagError::Abbreviated { found, flag });
                }
            }
        }
        Ok(())
    }

    /// Adds a flag. With the value `true`, the flag stands alone.
    pub(super) fn add(&mut self, name: &'static str, value: impl Into<Value>) {
        self.added_flags.push((name, value.into()));
    }

    /// Adds a flag, unless the user has set it.
    pub(super) fn add_default(&mut self, name: &'static str, value: impl Into<Value>) {
        if !self.has(name) {
            self.add(name, value);
        }
    }

    /// Adds a flag, unless the user has given it the same value. `reason` explains why another value is an error.
    pub(super) fn require(&mut self, name: &'static str, value: &str, reason: &str) -> Result<(), FlagError> {
        match self.value(name) {
            None => self.add(name, value),
            Some(own_value) if own_value == value => {}
            Some(own_value) => {
                let fix = format!("{reason}; remove the flag, or set it to {value}");
                return Err(FlagError::contradiction(format!("--{name} {own_value}"), fix));
            }
        }
        Ok(())
    }

    /// Fails with the text `fix` if the user has set a flag.
    pub(super) fn forbid(&mut self, name: &'static str, fix: &str) -> Result<(), FlagError> {
        self.checked_flags.push(name);
        if self.has(name) { Err(FlagError::contradiction(format!("--{name}"), fix)) } else { Ok(()) }
    }

    /// Returns whether the user has set a flag.
    pub(super) fn has(&self, name: &str) -> bool {
        self.file_flags.contains_key(name) || !self.find_uses(name).is_empty()
    }

    /// Returns the user's value of a flag. The engines prefer the command line to their file.
    pub(super) fn value(&self, name: &str) -> Option<String> {
        match self.find_uses(name).pop() {
            Some(last_use) => last_use.value,
            None => self.file_flags.get(name)?.clone(),
        }
    }

    /// Removes a flag from the user's words, and returns its value.
    pub(super) fn take(&mut self, name: &'static str) -> Result<Option<String>, FlagError> {
        Ok(self.take_uses(name)?.pop().and_then(|last_use| last_use.value))
    }

    /// Removes a flag whose value is a JSON object from the user's words, and returns the object. vLLM also accepts the
    /// keys one by one, as in `--name.key value`, and items of a list, as in `--name.key+ first,second`.
    pub(super) fn take_object(
        &mut self,
        name: &'static str,
    ) -> Result<Option<Map<String, Value>>, FlagError> {
        let invalid = |problem: String| FlagError::Invalid { flag: name, problem };
        let mut root = Value::Null;
        for flag_use in self.take_uses(name)? {
            let text = flag_use.value.ok_or_else(|| invalid("it has no value".into()))?;
            let mut target = &mut root;
            for key in &flag_use.keys {
                if !(target.is_object() || target.is_null()) {
                    return Err(invalid(format!("Hearth cannot merge the key {key}; write one JSON object")));
                }
                target = &mut target[key.trim_end_matches('+')];
            }
            if flag_use.keys.last().is_some_and(|key| key.ends_with('+')) {
                let mut items = target.as_array().cloned().unwrap_or_default();
                items.extend(text.split(',').map(Value::from));
                *target = Value::Array(items);
                continue;
            }
            *target = match serde_json::from_str(&expand_sizes(&text)) {
                Ok(value) => value,
                Err(error) if flag_use.keys.is_empty() => {
                    return Err(invalid(format!("{error}; write a JSON object in single quotes")));
                }
                Err(_) => Value::String(text),
            };
        }

        match root {
            Value::Null => Ok(None),
            Value::Object(object) => Ok(Some(object)),
            other => Err(invalid(format!("it is {other}; write a JSON object"))),
        }
    }

    fn take_uses(&mut self, name: &'static str) -> Result<Vec<FlagUse>, FlagError> {
        self.checked_flags.push(name);
        if self.file_flags.contains_key(name) {
            // The merged flag on the command line would replace the value in the file in silence.
            return Err(FlagError::InConfigFile { flag: name });
        }
        let uses = self.find_uses(name);
        for flag_use in uses.iter().rev() {
            self.own_words.drain(flag_use.index..flag_use.index + flag_use.word_count);
        }
        Ok(uses)
    }

    fn find_uses(&self, name: &str) -> Vec<FlagUse> {
        let mut uses = Vec::new();
        for (index, word) in self.own_words.iter().enumerate() {
            let Some(flag) = word.strip_prefix("--") else { continue };
            let (path, attached_value) = match flag.split_once('=') {
                Some((path, value)) => (path, Some(value)),
                None => (flag, None),
            };
            let mut parts = path.split('.');
            if parts.next().unwrap_or_default().replace('_', "-") != name {
                continue;
            }

            let next_word = self.own_words.get(index + 1).filter(|next| !next.starts_with("--"));
            let (value, word_count) = match (attached_value, next_word) {
                (Some(value), _) => (Some(value.to_owned()), 1),
                (None, Some(value)) => (Some(value.clone()), 2),
                (None, None) => (None, 1),
            };
            uses.push(FlagUse { index, word_count, keys: parts.map(str::to_owned).collect(), value });
        }
        uses
    }
}

/// Returns the flags in an engine's YAML file or in one `section` of it, whose keys are their names. The error is the
/// problem with the text.
fn parse_flags(text: &str, section: Option<&str>) -> Result<BTreeMap<String, Option<String>>, String> {
    let documents = YamlLoader::load_from_str(text).map_err(|error| error.to_string())?;
    let mut flags = BTreeMap::new();
    let Some(document) = documents.first() else { return Ok(flags) };
    let mapping = section.map_or(document, |section| &document[section]);
    for (key, value) in mapping.as_hash().ok_or("they are not a mapping")? {
        // The key may have inner keys after a dot. `<<` would include the flags of another mapping.
        let key = key.as_str().filter(|key| *key != "<<").ok_or("a key is not a flag name")?;
        let name = key.split('.').next().unwrap_or_default().replace('_', "-");
        match value {
            Yaml::Boolean(false) => flags.insert(format!("no-{name}"), None),
            // The engines read YAML 1.1, which has further words for false.
            Yaml::String(text) if ["no", "off"].contains(&&*text.to_lowercase()) => {
                flags.insert(format!("no-{name}"), None)
            }
            Yaml::Integer(number) => flags.insert(name, Some(number.to_string())),
            Yaml::String(text) | Yaml::Real(text) => flags.insert(name, Some(text.clone())),
            _ => flags.insert(name, None),
        };
    }
    Ok(flags)
}

/// Replaces the sizes that vLLM accepts in JSON by numbers: `1k` is 1,000, and `1K` is 1,024.
fn expand_sizes(json: &str) -> String {
    // The first alternative matches strings, which stay as they are.
    let pattern =
        Regex::new(r#""(?:[^"\\]|\\.)*"|\b([0-9]+(?:\.[0-9]+)?)([kmgtKMGT])\b"#).expect("it is valid");
    pattern.replace_all(json, expand_size).into_owned()
}

fn expand_size(found: &Captures<'_>) -> String {
    let Some(digits) = found.get(1) else { return found[0].to_owned() };
    let number: f64 = digits.as_str().parse().expect("the pattern matches a number");
    let suffix = found[2].to_lowercase();
    let base: f64 = if suffix == found[2] { 1_000.0 } else { 1_024.0 };
    let exponent = "kmgt".find(&suffix).expect("the pattern matches one of these") + 1;
    ((number * base.powi(exponent as i32)) as u64).to_string()
}

/// Joins words to a text from which a POSIX shell reads the same words.
pub(crate) fn quote_for_shell(words: &[String]) -> String {
    shlex::try_join(words.iter().map(String::as_str)).expect("the arguments of a process have no null byte")
}
