//! Output as tables for people and as JSON for scripts.
//!
//! Tenants choose some strings, such as engine names. All functions except [`print_verbatim`] escape control characters, so
//! that such a string can neither forge a line nor control an operator's terminal.

use std::fmt::Display;
use std::io::{ErrorKind, Write};

use comfy_table::{Cell, ContentArrangement, Table, presets};
use hearth_text::name;
use serde::Serialize;

use crate::exit::ExitStatus;

/// Prints a value as one JSON document.
pub(crate) fn print_json(value: &impl Serialize) -> anyhow::Result<()> {
    print_verbatim(name::escape_json(&serde_json::to_string_pretty(value)?));
    Ok(())
}

/// Prints rows under a header.
pub(crate) fn print_table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    print_verbatim(table(header, rows));
}

/// Returns a table that is at most as wide as the terminal.
pub(crate) fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_HORIZONTAL_ONLY);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(header.iter().map(Cell::new));
    for row in rows {
        table.add_row(row.iter().map(|cell| name::escape(cell)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 1));
    }
    table
}

/// Prints one line.
pub(crate) fn print_line(text: impl Display) {
    print_verbatim(name::escape(&text.to_string()));
}

/// Prints one line to standard error.
pub(crate) fn print_notice(text: impl Display) {
    eprintln!("{}", name::escape(&text.to_string()));
}

/// Prints lines that are escaped already, or that have only the user's own text. If the reader has closed the pipe, as `head`
/// does, the process exits successfully.
pub(crate) fn print_verbatim(text: impl Display) {
    match writeln!(std::io::stdout(), "{text}") {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(ExitStatus::Done as i32),
        Err(error) => {
            eprintln!("hearth: cannot write to standard output: {error}");
            std::process::exit(ExitStatus::Failed as i32);
        }
    }
}
