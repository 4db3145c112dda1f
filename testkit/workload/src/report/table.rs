//! Terminal tables for replay results.

use std::fmt::Write as _;

use comfy_table::{CellAlignment, Table, presets};

use super::numbers::{format_integer, format_number, format_optional};
use super::replay::{ReplayReport, percent};

fn format_count(value: u64) -> String {
    format_integer(i64::try_from(value).unwrap_or(i64::MAX))
}

fn format_gigabytes(bytes: u64) -> String {
    format!("{} GB", format_number(bytes as f64 / 1e9))
}

fn format_ratio(ratio: Option<f64>) -> String {
    match ratio {
        Some(ratio) => format!("{ratio:.1} : 1"),
        None => "-".into(),
    }
}

/// Creates a table for labels in the first column and numbers in the others.
fn new_table<const N: usize>(header: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED).set_header(header);
    for index in 1..N {
        if let Some(column) = table.column_mut(index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

impl ReplayReport {
    /// Formats the most important results as text.
    pub fn table(&self) -> String {
        let pace = match self.speed {
            Some(speed) => format!("{speed}x real time"),
            None => "without pauses".into(),
        };
        let mut text = format!(
            "{}\n{} blocks of {} bytes on {} worker(s), {} concurrent sessions, {pace}\n",
            self.workload,
            format_count(self.total.blocks),
            format_count(self.block_bytes as u64),
            self.workers.len(),
            self.concurrency,
        );

        let sections = [self.reuse_table(), self.volume_table(), self.latency_table(), self.worker_table()];
        for section in sections {
            let _ = writeln!(text, "{section}");
        }
        self.write_notes(&mut text);
        text
    }

    /// Appends the remarks below the tables: the time limit, causes of misses, and the result of the verification.
    fn write_notes(&self, text: &mut String) {
        if self.truncated {
            text.push_str("The time limit ended the replay before all requests were sent.\n");
        }
        if self.total.raced_blocks > 0 {
            let raced = format_count(self.total.raced_blocks);
            let _ = writeln!(text, "{raced} missed block(s) were still being computed by another request.");
        }
        for error in &self.total.errors {
            let count = format_count(error.count);
            let _ = writeln!(text, "{count} {} error(s), counted as misses.", error.kind);
        }

        if self.total.wrong_blocks > 0 {
            let wrong_blocks = format_count(self.total.wrong_blocks);
            let _ = writeln!(text, "WRONG BYTES in {wrong_blocks} block(s). First examples:");
            for example in &self.wrong_examples {
                let _ = writeln!(text, "  {example}");
            }
        } else {
            let blocks_read = format_count(self.total.blocks_read);
            let _ = writeln!(text, "All bytes of the {blocks_read} blocks read were correct.");
        }
    }

    /// Compares the hits with those of an infinite cache, in blocks and in tokens.
    fn reuse_table(&self) -> Table {
        let total = &self.total;
        let mut table = new_table(["reuse", "requested", "hit", "hit rate", "infinite cache", "difference"]);
        for (unit, requested, hit, bound) in [
            ("blocks", total.blocks, total.hit_blocks, total.bound_blocks),
            ("tokens", total.input_tokens, total.hit_tokens, total.bound_tokens),
        ] {
            let hit_percent = percent(hit, requested);
            let bound_percent = percent(bound, requested);
            table.add_row([
                unit.into(),
                format_count(requested),
                format_count(hit),
                format!("{hit_percent:.2}%"),
                format!("{bound_percent:.2}%"),
                format!("{:+.2} points", hit_percent - bound_percent),
            ]);
        }
        table
    }

    /// Shows the amounts and the rates of reads and writes.
    fn volume_table(&self) -> Table {
        let total = &self.total;
        let mut table = new_table(["transfers", "blocks", "bytes", "GB/s while busy", "GB/s overall"]);
        table.add_row([
            "get".into(),
            format_count(total.blocks_read),
            format_gigabytes(total.bytes_read),
            format_number(self.get_gb_per_s),
            self.format_overall_rate(total.bytes_read),
        ]);
        for tier in &total.bytes_by_tier {
            table.add_row([
                format!("  from {}", tier.tier),
                String::new(),
                format_gigabytes(tier.bytes),
                String::new(),
                self.format_overall_rate(tier.bytes),
            ]);
        }
        table.add_row([
            "put".into(),
            format_count(total.blocks_written),
            format_gigabytes(total.bytes_written),
            format_number(self.put_gb_per_s),
            self.format_overall_rate(total.bytes_written),
        ]);
        table.add_row([
            "read : written".into(),
            format_ratio(self.read_write_blocks),
            format_ratio(self.read_write_bytes),
            String::new(),
            String::new(),
        ]);
        table
    }

    /// Formats `bytes` as GB/s over the whole replay.
    fn format_overall_rate(&self, bytes: u64) -> String {
        format_number(bytes as f64 / 1e9 / self.elapsed_s.max(1e-9))
    }

    fn latency_table(&self) -> Table {
        let mut table = new_table(["latency, ms", "count", "p50", "p99", "p99.9", "max"]);
        let latency = &self.latency;
        for (operation, percentiles) in [
            ("lookup of a chain", &latency.lookup),
            ("get of a block", &latency.get_block),
            ("get of a chain", &latency.get_chain),
            ("put of a block", &latency.put_block),
            ("put of a chain", &latency.put_chain),
            ("whole request", &latency.request),
        ] {
            table.add_row([
                operation.into(),
                format_count(percentiles.count),
                format_optional(percentiles.p50_ms),
                format_optional(percentiles.p99_ms),
                format_optional(percentiles.p999_ms),
                format_optional(percentiles.max_ms),
            ]);
        }
        table
    }

    fn worker_table(&self) -> Table {
        let mut table = new_table([
            "worker",
            "requests",
            "hit rate",
            "read",
            "written",
            "lost blocks",
            "errors",
            "wrong",
        ]);
        for worker in &self.workers {
            let counts = &worker.counts;
            table.add_row([
                worker.worker.to_string(),
                format_count(counts.requests),
                format!("{:.2}%", percent(counts.hit_blocks, counts.blocks)),
                format_gigabytes(counts.bytes_read),
                format_gigabytes(counts.bytes_written),
                format_count(counts.lost_blocks),
                format_count(counts.error_count()),
                format_count(counts.wrong_blocks),
            ]);
        }
        table
    }
}
