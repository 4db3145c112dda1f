//! Output as tables for people and as JSON for programs.

use std::io::{ErrorKind, Write};

use comfy_table::{Cell, ContentArrangement, Table, presets};
use serde::Serialize;

use crate::exit::ExitStatus;

/// Prints a value as one JSON document.
pub(crate) fn print_json(value: &impl Serialize) -> anyhow::Result<()> {
    print_line(serde_json::to_string_pretty(value)?);
    Ok(())
}

/// Prints rows under a header.
pub(crate) fn print_table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    print_line(table(header, rows));
}

/// Returns a table that is at most as wide as the terminal.
pub(crate) fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_HORIZONTAL_ONLY);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(header.iter().map(Cell::new));
    for row in rows {
        // Tenants choose some texts, such as the names of engines, and must not control an operator's terminal.
        table.add_row(
            row.iter().map(|cell| cell.replace(|each: char| each.is_control() && each != '\n', " ")),
        );
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 1));
    }
    table
}

/// Prints one line. If the reader has closed the pipe, as `head` does, the program ends with success.
pub(crate) fn print_line(text: impl std::fmt::Display) {
    match writeln!(std::io::stdout(), "{text}") {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(ExitStatus::Done as i32),
        Err(error) => {
            eprintln!("hearth: cannot write to standard output: {error}");
            std::process::exit(ExitStatus::Failed as i32);
        }
    }
}

/// Formats a number of bytes with a binary unit.
pub(crate) fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }

    let mut value = bytes as f64;
    let mut unit_index = 0;
    while value >= 1024.0 && unit_index + 1 < UNITS.len() {
        value /= 1024.0;
        unit_index += 1;
    }
    format!("{value:.1} {}", UNITS[unit_index])
}
