//! Tables of a replay for a terminal.

use std::fmt::Write as _;

use comfy_table::{CellAlignment, Table, presets};

use super::numbers::{format_integer, format_number};
use super::replay::{LatencyPercentiles, ReplayReport};

fn format_count(value: u64) -> String {
    format_integer(i64::try_from(value).unwrap_or(i64::MAX))
}

fn format_gigabytes(bytes: u64) -> String {
    format!("{} GB", format_number(bytes as f64 / 1e9))
}

fn new_table<const N: usize>(header: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED).set_header(header);
    for column in 1..N {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

impl ReplayReport {
    /// Formats the most important results as text.
    pub fn table(&self) -> String {
        let mut text = format!(
            "{}\n{} blocks of {} bytes on {} worker(s), {} concurrent sessions, {}\n",
            self.workload,
            format_count(self.total.blocks),
            format_count(self.block_bytes as u64),
            self.workers.len(),
            self.concurrency,
            self.speed.map_or("without pauses".into(), |speed| format!("{speed}x real time")),
        );
        let sections = [self.reuse_table(), self.volume_table(), self.latency_table(), self.worker_table()];
        for section in sections {
            let _ = writeln!(text, "{section}");
        }
        if self.truncated {
            text.push_str("The time limit ended the replay before all requests were sent.\n");
        }
        if self.total.raced_blocks > 0 {
            let raced = format_count(self.total.raced_blocks);
            let _ = writeln!(text, "{raced} missed block(s) were still being computed by another request.");
        }
        for error in &self.total.errors {
            let _ =
                writeln!(text, "{} {} error(s), counted as misses.", format_count(error.count), error.kind);
        }
        if self.total.wrong_blocks > 0 {
            let _ = writeln!(
                text,
                "WRONG BYTES in {} block(s). First examples:",
                format_count(self.total.wrong_blocks)
            );
            for example in &self.wrong_examples {
                let _ = writeln!(text, "  {example}");
            }
        } else {
            let _ = writeln!(
                text,
                "All bytes of the {} blocks read were correct.",
                format_count(self.total.blocks_read)
            );
        }
        text
    }

    fn reuse_table(&self) -> Table {
        let total = &self.total;
        let mut table = new_table(["reuse", "requested", "hit", "hit rate", "infinite cache", "difference"]);
        for (what, asked, hit, bound) in [
            ("blocks", total.blocks, total.hit_blocks, total.bound_blocks),
            ("tokens", total.input_tokens, total.hit_tokens, total.bound_tokens),
        ] {
            let share = |part: u64| 100.0 * part as f64 / asked.max(1) as f64;
            table.add_row([
                what.into(),
                format_count(asked),
                format_count(hit),
                format!("{:.2}%", share(hit)),
                format!("{:.2}%", share(bound)),
                format!("{:+.2} points", share(hit) - share(bound)),
            ]);
        }
        table
    }

    fn volume_table(&self) -> Table {
        let total = &self.total;
        let mut table = new_table(["transfers", "blocks", "bytes", "GB/s while busy", "GB/s overall"]);
        let overall = |bytes: u64| format_number(bytes as f64 / 1e9 / self.elapsed_s.max(1e-9));
        table.add_row([
            "get".into(),
            format_count(total.blocks_read),
            format_gigabytes(total.bytes_read),
            format_number(self.get_gb_per_s),
            overall(total.bytes_read),
        ]);
        for tier in &total.bytes_by_tier {
            table.add_row([
                format!("  from {}", tier.tier),
                String::new(),
                format_gigabytes(tier.bytes),
                String::new(),
                overall(tier.bytes),
            ]);
        }
        table.add_row([
            "put".into(),
            format_count(total.blocks_written),
            format_gigabytes(total.bytes_written),
            format_number(self.put_gb_per_s),
            overall(total.bytes_written),
        ]);
        table.add_row([
            "read : written".into(),
            self.read_write_blocks.map_or("-".into(), |ratio| format!("{ratio:.1} : 1")),
            self.read_write_bytes.map_or("-".into(), |ratio| format!("{ratio:.1} : 1")),
            String::new(),
            String::new(),
        ]);
        table
    }

    fn latency_table(&self) -> Table {
        let mut table = new_table(["latency, ms", "count", "p50", "p99", "p99.9", "max"]);
        let latency = &self.latency;
        for (what, of) in [
            ("lookup of a chain", &latency.lookup),
            ("get of a block", &latency.get_block),
            ("get of a chain", &latency.get_chain),
            ("put of a block", &latency.put_block),
            ("put of a chain", &latency.put_chain),
            ("whole request", &latency.request),
        ] {
            let LatencyPercentiles { count: samples, p50_ms, p99_ms, p999_ms, max_ms } = *of;
            let values =
                [p50_ms, p99_ms, p999_ms, max_ms].map(|value| value.map_or("-".into(), format_number));
            let [p50, p99, p999, max] = values;
            table.add_row([what.into(), format_count(samples), p50, p99, p999, max]);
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
                format!("{:.2}%", 100.0 * counts.hit_blocks as f64 / counts.blocks.max(1) as f64),
                format_gigabytes(counts.bytes_read),
                format_gigabytes(counts.bytes_written),
                format_count(counts.lost_blocks),
                format_count(counts.errors.iter().map(|error| error.count).sum()),
                format_count(counts.wrong_blocks),
            ]);
        }
        table
    }
}
