//! SVG charts for replay reports.

use std::io;
use std::iter;
use std::ops::Range;

pub use plotters::chart::SeriesLabelPosition;
use plotters::coord::Shift;
use plotters::coord::combinators::LogCoord;
use plotters::coord::ranged1d::{Ranged, ValueFormatter};
use plotters::coord::types::RangedCoordf64;
use plotters::element::DashedPathElement;
use plotters::prelude::{
    ChartBuilder, Circle, Color, DrawingArea, DrawingAreaErrorKind, IntoDrawingArea, IntoLogRange,
    IntoTextStyle, LineSeries, RGBColor, SVGBackend, WHITE,
};
use plotters::series::DashedLineSeries;

/// A colour for curves. People with any colour vision can tell it from the others in this module.
///
/// *Source*: Okabe and Ito, 2008.
pub const VERMILION: RGBColor = RGBColor(0xd5, 0x5e, 0x00);
/// Blue, from the same palette as [`VERMILION`].
pub const BLUE: RGBColor = RGBColor(0x00, 0x72, 0xb2);
/// Green, from the same palette as [`VERMILION`].
pub const GREEN: RGBColor = RGBColor(0x00, 0x9e, 0x73);
/// Purple, from the same palette as [`VERMILION`].
pub const PURPLE: RGBColor = RGBColor(0xaa, 0x44, 0x99);
/// Orange, from the same palette as [`VERMILION`].
pub const ORANGE: RGBColor = RGBColor(0xe6, 0x9f, 0x00);
/// Grey, from the same palette as [`VERMILION`].
pub const GREY: RGBColor = RGBColor(0x6b, 0x72, 0x80);

const FONT: &str = "sans-serif";
const WIDTH_PX: i32 = 960;
const HEADER_HEIGHT_PX: i32 = 100;
const PANEL_HEIGHT_PX: i32 = 300;
/// Length of a dash, and of the gap behind it.
const DASH_PX: i32 = 6;
/// Maximum number of labels on an axis. From ten on, plotters adds labels between the powers of a logarithmic
/// axis.
const LABELS_MAX: usize = 9;

/// A chart with two axes.
pub struct Panel {
    /// The heading.
    pub title: String,
    /// The quantity on the x axis, and its unit.
    pub x_label: &'static str,
    /// The quantity on the y axis, and its unit.
    pub y_label: &'static str,
    /// The scale of the x axis.
    pub x_scale: Scale,
    /// A corner that the curves leave free.
    pub legend: SeriesLabelPosition,
    /// The y axis range. `None` means from zero to the highest point.
    pub y_range: Option<Range<f64>>,
    /// The curves. Later ones are drawn over earlier ones.
    pub curves: Vec<Curve>,
}

/// The scale of an x axis that ends at the last point.
#[derive(Clone, Copy, Debug)]
pub enum Scale {
    /// Linear, from zero.
    Linear,
    /// Logarithmic, from the first point, with labels at the powers of this base.
    Logarithmic(f64),
}

/// A line through points.
pub struct Curve {
    /// The entry in the legend.
    pub name: String,
    /// Use a constant of this module.
    pub colour: RGBColor,
    /// Draws dashes instead of a solid line.
    pub dashed: bool,
    /// The points from left to right, in the units of the axes.
    pub points: Vec<(f64, f64)>,
}

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type DrawError = DrawingAreaErrorKind<io::Error>;

/// Draws a title, lines of text below it, and panels from top to bottom. Returns the page as SVG.
pub fn render_page(title: &str, lines: &[String], panels: &[Panel]) -> String {
    let height_px = HEADER_HEIGHT_PX + PANEL_HEIGHT_PX * panels.len() as i32;
    let mut svg = String::new();
    let root = SVGBackend::with_string(&mut svg, (WIDTH_PX as u32, height_px as u32)).into_drawing_area();
    draw_page(&root, title, lines, panels).expect("drawing into memory needs no file and no font");
    drop(root);
    svg
}

/// Draws the page into `root`: a header with the title and the lines, and below it the panels with equal heights.
fn draw_page(root: &Area<'_>, title: &str, lines: &[String], panels: &[Panel]) -> Result<(), DrawError> {
    root.fill(&WHITE)?;
    let (header, charts) = root.split_vertically(HEADER_HEIGHT_PX);
    header.draw_text(title, &(FONT, 25).into_text_style(root), (28, 16))?;
    for (index, line) in lines.iter().enumerate() {
        let top_px = 50 + 18 * index as i32;
        header.draw_text(line, &(FONT, 16).into_text_style(root), (28, top_px))?;
    }

    let areas = charts.split_evenly((panels.len(), 1));
    for (panel, area) in panels.iter().zip(areas) {
        let x_values = panel.points().map(|(x, _)| x);
        match panel.x_scale {
            Scale::Linear => {
                let x_axis = RangedCoordf64::from(0.0..axis_end(x_values));
                panel.draw(&area, x_axis)?;
            }
            Scale::Logarithmic(base) => {
                let x_range = powers_around(x_values, base);
                let x_axis = LogCoord::<f64>::from(x_range.log_scale().base(base));
                panel.draw(&area, x_axis)?;
            }
        }
    }
    root.present()
}

impl Panel {
    /// Returns the points of all curves.
    fn points(&self) -> impl Iterator<Item = (f64, f64)> {
        self.curves.iter().flat_map(|curve| &curve.points).copied()
    }

    /// Draws the axes, the curves and the legend into `area`.
    fn draw<X>(&self, area: &Area<'_>, x_axis: X) -> Result<(), DrawError>
    where
        X: Ranged<ValueType = f64> + ValueFormatter<f64>,
    {
        let y_range = match &self.y_range {
            Some(range) => range.clone(),
            None => 0.0..axis_end(self.points().map(|(_, y)| y)),
        };
        let mut chart = ChartBuilder::on(area)
            .caption(&self.title, (FONT, 19))
            .margin(10)
            .margin_right(30)
            .x_label_area_size(46)
            .y_label_area_size(64)
            .build_cartesian_2d(x_axis, y_range)?;
        chart
            .configure_mesh()
            .x_labels(LABELS_MAX)
            .y_labels(LABELS_MAX)
            .max_light_lines(0)
            .x_label_formatter(&format_label)
            .y_label_formatter(&format_label)
            .x_desc(self.x_label)
            .y_desc(self.y_label)
            .label_style((FONT, 15))
            .draw()?;

        for curve in &self.curves {
            let line = curve.colour.stroke_width(2);
            let points = curve.points.iter().copied();
            let series = if let [point] = curve.points[..] {
                // A line through one point would be invisible.
                chart.draw_series(iter::once(Circle::new(point, 4, curve.colour.filled())))?
            } else if curve.dashed {
                chart.draw_series(DashedLineSeries::new(points, DASH_PX, DASH_PX, line))?
            } else {
                chart.draw_series(LineSeries::new(points, line))?
            };

            // In the legend, a solid line consists of dashes without gaps.
            let gap_px = if curve.dashed { DASH_PX } else { 0 };
            series.label(curve.name.as_str()).legend(move |(x, y)| {
                DashedPathElement::new([(x, y), (x + 3 * DASH_PX, y)], DASH_PX, gap_px, line)
            });
        }

        chart
            .configure_series_labels()
            .position(self.legend.clone())
            .background_style(WHITE.mix(0.8))
            .label_font((FONT, 15))
            .draw()
    }
}

/// Returns the end of an axis that starts at zero: the highest value, or 1 if no value is positive.
fn axis_end(values: impl Iterator<Item = f64>) -> f64 {
    let highest = values.fold(0.0, f64::max);
    if highest > 0.0 { highest } else { 1.0 }
}

/// Returns the range of a logarithmic axis: from the power of `base` at or below the lowest positive value to the power
/// at or above the highest one. The range spans at least one power, also if no value is positive.
fn powers_around(values: impl Iterator<Item = f64>, base: f64) -> Range<f64> {
    let mut lowest_exponent = f64::INFINITY;
    let mut highest_exponent = f64::NEG_INFINITY;
    for value in values.filter(|value| *value > 0.0) {
        let exponent = value.log(base);
        lowest_exponent = lowest_exponent.min(exponent);
        highest_exponent = highest_exponent.max(exponent);
    }
    let has_no_value = lowest_exponent > highest_exponent;
    if has_no_value {
        lowest_exponent = 0.0;
        highest_exponent = 1.0;
    }

    // Logarithms of powers are rounded. Without some tolerance a power at an end would lose its label.
    let start_exponent = (lowest_exponent + 1e-9).floor();
    let end_exponent = (highest_exponent - 1e-9).ceil().max(start_exponent + 1.0);
    let start = base.powf(start_exponent) * 0.999;
    let end = base.powf(end_exponent) * 1.001;
    start..end
}

/// Formats a value on an axis, without digits that rounding errors caused.
fn format_label(value: &f64) -> String {
    format!("{}", (value * 1e6).round() / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines of the SVG text: each text of the page is one of them.
    fn draw(x_scale: Scale, points: Vec<(f64, f64)>) -> Vec<String> {
        let curve = Curve { name: "a < b".into(), colour: BLUE, dashed: true, points };
        let panel = Panel {
            title: "speed".into(),
            x_label: "size",
            y_label: "GB/s",
            x_scale,
            legend: SeriesLabelPosition::UpperLeft,
            y_range: None,
            curves: vec![curve],
        };
        render_page("title", &["line".into()], &[panel]).lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_page_has_titles_axes_and_a_legend() {
        let lines = draw(Scale::Linear, vec![(0.0, 0.0), (40.0, 0.5)]);
        for text in ["title", "line", "speed", "size", "GB/s", "a &lt; b", "20", "0.2"] {
            assert!(lines.iter().any(|line| line == text), "{text} is missing in {lines:?}");
        }
    }

    #[test]
    fn logarithmic_axes_are_labelled_at_powers_from_end_to_end() {
        for (base, ends, labels) in [
            (10.0, [0.0013, 7.0], ["0.001", "0.01", "0.1", "1", "10"]),
            (2.0, [64.0, 1_024.0], ["64", "128", "256", "512", "1024"]),
        ] {
            let lines = draw(Scale::Logarithmic(base), ends.map(|x| (x, 3_000.0)).to_vec());
            for label in labels {
                assert!(lines.iter().any(|line| line == label), "{label} is missing in {lines:?}");
            }
        }
    }

    #[test]
    fn charts_with_one_point_or_none_can_be_drawn() {
        for scale in [Scale::Linear, Scale::Logarithmic(2.0)] {
            assert!(draw(scale, vec![(4.0, 1.0)]).iter().any(|line| line.starts_with("<circle")));
            let empty = draw(scale, Vec::new()).concat();
            assert!(empty.ends_with("</svg>") && !empty.contains("NaN") && !empty.contains("inf"));
        }
    }
}
