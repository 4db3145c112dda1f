//! Progress display of a replay: a progress bar on a terminal, otherwise a line every few seconds.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

const BAR_INTERVAL: Duration = Duration::from_millis(200);
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const SILENT_INTERVAL: Duration = Duration::from_secs(3_600);

/// Counters of a running replay.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProgressSnapshot {
    pub(crate) requests: u64,
    pub(crate) blocks: u64,
    pub(crate) hit_blocks: u64,
    pub(crate) bound_blocks: u64,
    pub(crate) bytes: u64,
    pub(crate) wrong_blocks: u64,
    pub(crate) elapsed: Duration,
}

/// A progress display.
pub struct Progress {
    display: ProgressDisplay,
    total: u64,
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
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()).progress_chars("━╸─"));
        Self { display: ProgressDisplay::Bar(bar), total: 0 }
    }

    /// A line of text every few seconds, for logs.
    pub fn lines(output: impl Write + Send + 'static) -> Self {
        Self { display: ProgressDisplay::Lines(Box::new(output)), total: 0 }
    }

    /// No output.
    pub fn silent() -> Self {
        Self { display: ProgressDisplay::Silent, total: 0 }
    }

    /// Shows the current step while there are no requests to count, such as reading a trace.
    pub(crate) fn set_status(&mut self, what: &str) {
        match &mut self.display {
            ProgressDisplay::Silent => {}
            ProgressDisplay::Bar(bar) => bar.set_message(what.to_owned()),
            ProgressDisplay::Lines(output) => drop(writeln!(output, "{what}")),
        }
    }

    pub(crate) fn interval(&self) -> Duration {
        match self.display {
            ProgressDisplay::Silent => SILENT_INTERVAL,
            ProgressDisplay::Bar(_) => BAR_INTERVAL,
            ProgressDisplay::Lines(_) => LINE_INTERVAL,
        }
    }

    pub(crate) fn begin(&mut self, requests: u64) {
        self.total = requests;
        if let ProgressDisplay::Bar(bar) = &self.display {
            bar.set_length(requests);
            bar.reset_elapsed();
        }
    }

    pub(crate) fn update(&mut self, now: &ProgressSnapshot) {
        let state = now.describe();
        match &mut self.display {
            ProgressDisplay::Silent => {}
            ProgressDisplay::Bar(bar) => {
                bar.set_position(now.requests);
                bar.set_message(state);
            }
            // A failed write to the log must not end the measurement.
            ProgressDisplay::Lines(output) => {
                let left = now
                    .time_left(self.total)
                    .map_or_else(String::new, |left| format!(", about {left} s left"));
                drop(writeln!(
                    output,
                    "{:>4} s  {}/{} requests  {state}{left}",
                    now.elapsed.as_secs(),
                    now.requests,
                    self.total
                ));
            }
        }
    }

    pub(crate) fn end(&mut self, now: &ProgressSnapshot) {
        match &self.display {
            ProgressDisplay::Bar(bar) => bar.finish_and_clear(),
            ProgressDisplay::Silent | ProgressDisplay::Lines(_) => self.update(now),
        }
    }
}

impl ProgressSnapshot {
    fn describe(&self) -> String {
        let share = |part: u64| 100.0 * part as f64 / self.blocks.max(1) as f64;
        let rate = self.bytes as f64 / 1e9 / self.elapsed.as_secs_f64().max(1e-9);
        let wrong_blocks = if self.wrong_blocks > 0 {
            format!("  {} WRONG BLOCKS", self.wrong_blocks)
        } else {
            String::new()
        };
        format!(
            "hit {:.1}% (bound {:.1}%)  {rate:.2} GB/s read{wrong_blocks}",
            share(self.hit_blocks),
            share(self.bound_blocks)
        )
    }

    fn time_left(&self, total: u64) -> Option<u64> {
        let left = total.checked_sub(self.requests).filter(|left| *left > 0 && self.requests > 0)?;
        Some((self.elapsed.as_secs_f64() * left as f64 / self.requests as f64) as u64)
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
