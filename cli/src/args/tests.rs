//! Checks that no flag of `hearth` or `hearthd` lacks the shared parser for its kind of value.

use std::any::TypeId;
use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command, CommandFactory};
use hearth_server::config::Config;

use super::Arguments;

fn all_arguments() -> Vec<Arg> {
    let mut arguments = Vec::new();
    let mut commands = vec![Arguments::command(), Config::command()];
    while let Some(command) = commands.pop() {
        arguments.extend(command.get_arguments().cloned());
        commands.extend(command.get_subcommands().cloned());
    }
    arguments
}

/// Returns the arguments whose help shows one of these placeholders.
fn arguments_with(placeholders: &[&str]) -> Vec<Arg> {
    let mut arguments = all_arguments();
    arguments.retain(|argument| {
        argument.get_value_names().is_some_and(|names| placeholders.contains(&names[0].as_str()))
    });
    assert!(!arguments.is_empty(), "no argument has one of {placeholders:?}");
    arguments
}

fn parse(argument: &Arg, text: &str) -> Result<ArgMatches, String> {
    let value = Arg::new("value").value_parser(argument.get_value_parser().clone());
    let matches = Command::new("test").arg(value).try_get_matches_from(["test", text]);
    matches.map_err(|error| format!("{}: {error}", argument.get_id()))
}

#[test]
fn every_duration_accepts_a_unit() {
    for argument in arguments_with(&["MS", "S", "SECONDS"]) {
        parse(&argument, " 0.1 min").unwrap();
    }
}

#[test]
fn every_size_accepts_a_fraction_and_asks_for_a_missing_unit() {
    for argument in arguments_with(&["SIZE", "RATE"]) {
        let is_block = argument.get_id().as_str().contains("block");
        parse(&argument, if is_block { "1.5 MiB" } else { "1.5 TiB" }).unwrap();
        let has_unit_in_name = argument.get_long().is_some_and(|flag| flag.contains("bytes"));
        if !has_unit_in_name {
            let error = parse(&argument, "500").expect_err("a size without a unit");
            assert!(error.contains("add a unit"), "{error}");
        }
    }
}

#[test]
fn every_list_of_addresses_ignores_spaces_and_empty_items() {
    for argument in arguments_with(&["HOST:PORT", "HOST:PORT[,HOST:PORT]..."]) {
        let matches = parse(&argument, "a:1, b:1,").unwrap();
        assert_eq!(matches.get_one::<Vec<String>>("value").unwrap(), &["a:1", "b:1"]);
    }
    assert!(all_arguments().iter().all(|argument| argument.get_value_delimiter().is_none()));
}

#[test]
fn every_path_expands_the_home_directory() {
    let expected = std::env::home_dir().unwrap().join("x");
    let mut arguments = all_arguments();
    arguments.retain(|argument| argument.get_value_parser().type_id() == TypeId::of::<PathBuf>());
    assert!(!arguments.is_empty());
    for argument in arguments {
        assert_eq!(
            parse(&argument, "~/x").unwrap().get_one("value"),
            Some(&expected),
            "{}",
            argument.get_id()
        );
    }
}
