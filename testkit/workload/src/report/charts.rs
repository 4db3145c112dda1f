//! Replay charts: hit rate compared with an infinite cache, throughput, and latency distributions.

use super::replay::{ReplayReport, SeriesPoint};
use crate::plot::{
    BLUE, Curve, GREEN, GREY, ORANGE, PURPLE, Panel, Scale, SeriesLabelPosition, VERMILION, render_page,
};

/// Minimum length of the last interval, in seconds. A shorter one is not drawn, because its rates are not
/// meaningful.
const DRAWN_INTERVAL_S_MIN: f64 = 0.5;
/// Characters of the title that fit on the page.
const TITLE_LETTERS: usize = 72;

impl ReplayReport {
    /// Draws the report as one SVG page.
    pub fn to_svg(&self) -> String {
        let mut name: String = self.workload.chars().take(TITLE_LETTERS).collect();
        if name.len() < self.workload.len() {
            name.push('…');
        }
        let panels = [self.hit_rate_panel(), self.throughput_panel(), self.latency_panel()];
        render_page(&format!("Replay: {name}"), &self.subtitle(), &panels)
    }

    /// Returns the two lines below the page title: the replay settings, and the main results.
    fn subtitle(&self) -> [String; 2] {
        let wrong = match self.total.wrong_blocks {
            0 => "no wrong bytes".to_owned(),
            count => format!("{count} BLOCKS WITH WRONG BYTES"),
        };
        let settings = format!(
            "{} requests in {:.1} s, {} concurrent sessions on {} worker(s), blocks of {} bytes",
            self.total.requests,
            self.elapsed_s,
            self.concurrency,
            self.workers.len(),
            self.block_bytes,
        );
        let results = format!(
            "hit {:.2}% of blocks, an infinite cache {:.2}%; read {:.1} GB, wrote {:.1} GB; {wrong}",
            self.hit_rate_percent,
            self.bound_percent,
            self.total.bytes_read as f64 / 1e9,
            self.total.bytes_written as f64 / 1e9,
        );
        [settings, results]
    }

    /// Returns the per-second hit rate chart, compared with an infinite cache.
    fn hit_rate_panel(&self) -> Panel {
        let bound = self.step_curve(|point| point.bound_percent);
        let hit = self.step_curve(|point| point.hit_rate_percent);

        // The y axis starts at a multiple of ten that is at least one percentage point below both curves.
        let lowest_percent = bound.iter().chain(&hit).map(|&(_, percent)| percent).fold(100.0, f64::min);
        let tens = ((lowest_percent - 1.0) / 10.0).floor();
        let axis_start = (tens * 10.0).max(0.0);
        Panel {
            title: "Blocks found in the store".into(),
            x_label: "seconds since the start",
            y_label: "hit rate, %",
            x_scale: Scale::Linear,
            legend: SeriesLabelPosition::LowerRight,
            y_range: Some(axis_start..100.0),
            curves: vec![
                Curve { name: "this store".into(), colour: VERMILION, dashed: false, points: hit },
                // Drawn last, so that its dashes are visible where both curves agree.
                Curve { name: "infinite cache".into(), colour: GREY, dashed: true, points: bound },
            ],
        }
    }

    fn throughput_panel(&self) -> Panel {
        let get = self.step_curve(|point| Some(point.get_gb_per_s));
        let put = self.step_curve(|point| Some(point.put_gb_per_s));
        Panel {
            title: "Throughput".into(),
            x_label: "seconds since the start",
            y_label: "GB/s",
            x_scale: Scale::Linear,
            legend: SeriesLabelPosition::LowerRight,
            y_range: None,
            curves: vec![
                Curve { name: "get".into(), colour: BLUE, dashed: false, points: get },
                Curve { name: "put".into(), colour: ORANGE, dashed: false, points: put },
            ],
        }
    }

    /// Returns the chart with the cumulative latency distribution of each operation that has samples. Puts are dashed.
    fn latency_panel(&self) -> Panel {
        let colours = [GREEN, BLUE, PURPLE, ORANGE, VERMILION];
        let mut curves = Vec::new();
        for (distribution, colour) in self.curves.iter().zip(colours) {
            if distribution.points.is_empty() {
                continue;
            }
            curves.push(Curve {
                name: distribution.name.into(),
                colour,
                dashed: distribution.name.starts_with("put"),
                points: distribution.points.iter().map(|&(ms, share)| (ms, 100.0 * share)).collect(),
            });
        }

        Panel {
            title: "Latency".into(),
            x_label: "milliseconds, logarithmic",
            y_label: "% of samples",
            x_scale: Scale::Logarithmic(10.0),
            legend: SeriesLabelPosition::UpperLeft,
            y_range: Some(0.0..100.0),
            curves,
        }
    }

    /// Returns the points of a curve that is level during each second of the replay, at the value that `value_of`
    /// selects. Seconds without a value are left out.
    fn step_curve(&self, value_of: impl Fn(&SeriesPoint) -> Option<f64>) -> Vec<(f64, f64)> {
        let mut points = Vec::new();
        for (index, second) in self.series.iter().enumerate() {
            let start_s = index as f64;
            let end_s = second.at_s;
            // The last interval ends with the replay, and may be too short for a meaningful rate. It is still drawn if it
            // is the only one, so that a very short replay has a curve too.
            let is_too_short = end_s - start_s < DRAWN_INTERVAL_S_MIN;
            if is_too_short && index > 0 {
                continue;
            }
            if let Some(value) = value_of(second) {
                points.push((start_s, value));
                points.push((end_s, value));
            }
        }
        points
    }
}
