//! Checks that `docs/reference/cli.md` agrees with the definition of the command line. `make docs` writes the page.

use std::path::Path;

use clap::{Command, CommandFactory};

use crate::args::Arguments;

/// Columns of the help texts. Without it, they would depend on the terminal.
const HELP_COLUMNS: usize = 100;

#[test]
fn cli_page_is_current() {
    let mut command = Arguments::command()
        .term_width(HELP_COLUMNS)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .mut_args(|arg| arg.hide_env_values(true));
    command.build();
    let mut page = "# Command line\n\nThe program `hearth` operates a cluster. The options of `hearth` itself are valid \
                    for all of its commands.\n"
        .to_owned();
    add_command(&mut command, &mut page);

    let path = Path::new("../docs/reference/cli.md");
    if std::env::var_os("HEARTH_WRITE_DOCS").is_some() {
        std::fs::write(path, page).expect("the page can be written");
        return;
    }
    let current = std::fs::read_to_string(path).unwrap_or_default();
    assert!(current == page, "docs/reference/cli.md is out of date; run `make docs`");
}

/// Adds the help of a command and of its subcommands. The global options are in the help of `hearth` only.
fn add_command(command: &mut Command, page: &mut String) {
    let help = command.render_help().to_string();
    let help: String = help.trim_end().lines().map(|line| format!("{}\n", line.trim_end())).collect();
    let name = command.get_bin_name().unwrap_or("hearth");
    *page += &format!("\n## {name}\n\n```text\n{help}```\n");
    for subcommand in command.get_subcommands_mut().filter(|subcommand| !subcommand.is_hide_set()) {
        *subcommand = std::mem::take(subcommand).mut_args(|arg| {
            let is_hidden = arg.is_hide_set() || arg.is_global_set();
            arg.hide(is_hidden)
        });
        add_command(subcommand, page);
    }
}
