//! Replay progress display: a progress bar on a terminal, otherwise a line every few seconds.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// Time between updates of the bar. It is short, because each update replaces the previous one.
const BAR_INTERVAL: Duration = Duration::from_millis(200);
/// Time between lines of text. It is long, because every line stays in the log.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// Time between updates that show nothing. The timer of a replay needs an interval even then.
const SILENT_INTERVAL: Duration = Duration::from_secs(3_600);

/// Counters of a running replay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProgressSnapshot {
    pub(crate) requests: u64,
    pub(crate) blocks: u64,
    pub(crate) hit_blocks: u64,
    /// Blocks that an infinite cache would have hit.
    pub(crate) bound_blocks: u64,
    /// Bytes read.
    pub(crate) bytes: u64,
    pub(crate) wrong_blocks: u64,
    pub(crate) elapsed: Duration,
}

/// A progress display.
pub struct Progress {
    display: ProgressDisplay,
    total_requests: u64,
}

enum ProgressDisplay {
    Silent,
    Bar(ProgressBar),
    Lines(Box<dyn Write + Send>),
}

impl Progress {
    /// A progress bar if standard error is a terminal, otherwise a line every few seconds.
    pub fn detect() -> Self {
        if io::stderr().is_terminal() { Self::bar() } else { Self::lines(io::stderr()) }
    }

    /// A progress bar with the remaining time, on standard error.
    pub fn bar() -> Self {
        let bar = ProgressBar::new(0);
        let style = ProgressStyle::with_template(
            "{spinner:.cyan} {bar:32.cyan/blue} {pos}/{len} requests  {msg}  {elapsed} elapsed, {eta} left",
        );
        let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
        bar.set_style(style.progress_chars("━╸─"));
        Self { display: ProgressDisplay::Bar(bar), total_requests: 0 }
    }

    /// A line of text every few seconds, for logs.
    pub fn lines(output: impl Write + Send + 'static) -> Self {
        Self { display: ProgressDisplay::Lines(Box::new(output)), total_requests: 0 }
    }

    /// No output.
    pub fn silent() -> Self {
        Self { display: ProgressDisplay::Silent, total_requests: 0 }
    }

    /// Shows the current step while there are no requests to count, such as reading a trace.
    pub(crate) fn set_status(&mut self, status: &str) {
        match &mut self.display {
            ProgressDisplay::Silent => {}
            ProgressDisplay::Bar(bar) => bar.set_message(status.to_owned()),
            ProgressDisplay::Lines(output) => write_line(output, status),
        }
    }

    /// Returns the time between two calls of [`Progress::update`].
    pub(crate) fn interval(&self) -> Duration {
        match self.display {
            ProgressDisplay::Silent => SILENT_INTERVAL,
            ProgressDisplay::Bar(_) => BAR_INTERVAL,
            ProgressDisplay::Lines(_) => LINE_INTERVAL,
        }
    }

    /// Starts to show the progress of a replay that has `total_requests`.
    pub(crate) fn begin(&mut self, total_requests: u64) {
        self.total_requests = total_requests;
        if let ProgressDisplay::Bar(bar) = &self.display {
            bar.set_length(total_requests);
            bar.reset_elapsed();
        }
    }

    pub(crate) fn update(&mut self, snapshot: &ProgressSnapshot) {
        match &mut self.display {
            ProgressDisplay::Silent => {}
            ProgressDisplay::Bar(bar) => {
                bar.set_position(snapshot.requests);
                bar.set_message(snapshot.describe_reads());
            }
            ProgressDisplay::Lines(output) => write_line(output, &snapshot.log_line(self.total_requests)),
        }
    }

    /// Removes the bar, or writes the last line.
    pub(crate) fn end(&mut self, snapshot: &ProgressSnapshot) {
        match &self.display {
            ProgressDisplay::Bar(bar) => bar.finish_and_clear(),
            ProgressDisplay::Silent | ProgressDisplay::Lines(_) => self.update(snapshot),
        }
    }
}

fn write_line(output: &mut impl Write, line: &str) {
    // A failed write to the log must not end the measurement.
    let _ = writeln!(output, "{line}");
}

impl ProgressSnapshot {
    /// Formats the time, the requests and the reads as one line.
    fn log_line(&self, total_requests: u64) -> String {
        let elapsed_s = self.elapsed.as_secs();
        let reads = self.describe_reads();
        let mut line = format!("{elapsed_s:>4} s  {}/{total_requests} requests  {reads}", self.requests);
        if let Some(remaining_s) = self.estimate_remaining_s(total_requests) {
            line.push_str(&format!(", about {remaining_s} s left"));
        }
        line
    }

    /// Formats the hit rate, the read rate and, if there are any, the number of wrong blocks.
    fn describe_reads(&self) -> String {
        let requested_blocks = self.blocks.max(1) as f64;
        let hit_percent = 100.0 * self.hit_blocks as f64 / requested_blocks;
        let bound_percent = 100.0 * self.bound_blocks as f64 / requested_blocks;
        let gb_per_s = self.bytes as f64 / 1e9 / self.elapsed.as_secs_f64().max(1e-9);

        let mut text = format!("hit {hit_percent:.1}% (bound {bound_percent:.1}%)  {gb_per_s:.2} GB/s read");
        if self.wrong_blocks > 0 {
            text.push_str(&format!("  {} WRONG BLOCKS", self.wrong_blocks));
        }
        text
    }

    /// Returns the seconds until all `total_requests` are done, if the rate so far continues. Returns `None` before the
    /// first request is done, and after the last.
    fn estimate_remaining_s(&self, total_requests: u64) -> Option<u64> {
        if self.requests == 0 || self.requests >= total_requests {
            return None;
        }
        let remaining_requests = total_requests - self.requests;
        let remaining_s = self.elapsed.as_secs_f64() * remaining_requests as f64 / self.requests as f64;
        Some(remaining_s as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn progress_lines_show_wrong_blocks_and_time_left() {
        let log = Log::default();
        let mut progress = Progress::lines(log.clone());
        progress.begin(40);
        let mut now = ProgressSnapshot {
            requests: 10,
            blocks: 1_000,
            hit_blocks: 900,
            bound_blocks: 950,
            bytes: 4_000_000_000,
            wrong_blocks: 0,
            elapsed: Duration::from_secs(2),
        };
        progress.update(&now);
        now.wrong_blocks = 3;
        now.requests = 40;
        progress.end(&now);
        let text = String::from_utf8(log.0.lock().clone()).unwrap();
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(
            lines[0],
            "   2 s  10/40 requests  hit 90.0% (bound 95.0%)  2.00 GB/s read, about 6 s left"
        );
        assert_eq!(
            lines[1],
            "   2 s  40/40 requests  hit 90.0% (bound 95.0%)  2.00 GB/s read  3 WRONG BLOCKS"
        );
    }
}
