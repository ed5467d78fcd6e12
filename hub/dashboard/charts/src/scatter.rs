//! Scatter plots: measurements as points, with a line through the mean y at each x.
//!
//! The geometry is that of [`plot`](crate::plot()). The legend is drawn separately, with [`marker`], because a page
//! can wrap names of any length and SVG cannot.

use crate::scale::{Scale, tick_label};
use crate::{percent, px};
use maud::{Html, html};

/// Space above the plot area for the name of the y axis, and below it for the x axis.
const TOP: f64 = 28.0;
const BOTTOM: f64 = 40.0;
/// The part of the width and of the height that is left free at each end, so that no point sits on an edge.
const PADDING: f64 = 0.04;
/// Maximum number of categories that get a label. Together, the labels have `LABEL_CHARS` characters.
const LABELS_MAX: usize = 8;
const LABEL_CHARS: usize = 48;
/// One outline per series, centred on the origin: circle, square, triangle, diamond, plus and inverted triangle.
const SHAPES: [&str; Scatter::SERIES_MAX] = [
    "M-3.5 0a3.5 3.5 0 1 0 7 0a3.5 3.5 0 1 0-7 0",
    "M-3-3h6v6h-6z",
    "M0-4.5l4.5 8h-9z",
    "M0-4.5l4.5 4.5-4.5 4.5-4.5-4.5z",
    "M-1.3-4h2.6v2.7h2.7v2.6h-2.7v2.7h-2.6v-2.7h-2.7v-2.6h2.7z",
    "M0 4.5l4.5-8h-9z",
];

/// A scatter plot with several series of points. The series share a pair of axes, which are scaled to fit all values.
#[derive(Clone, Default, Debug)]
pub struct Scatter {
    pub x_label: String,
    pub y_label: String,
    /// The category names, if the x axis is categorical. A point's x is then an index into this list. Empty if the axis
    /// is numeric.
    pub categories: Vec<String>,
    /// Whether the x axis is logarithmic, which requires positive values.
    pub is_x_log: bool,
    pub is_y_log: bool,
    /// Finite points, sorted by x. Series beyond [`Scatter::SERIES_MAX`] are not drawn.
    pub series: Vec<Vec<[f64; 2]>>,
}

impl Scatter {
    /// The number of series that can be told apart by colour and by shape.
    pub const SERIES_MAX: usize = 6;

    /// Draws the chart as an `<svg class="plot">` that is `height` pixels high. `title` is its accessible name.
    pub fn svg(&self, title: &str, height: f64) -> Html {
        let values = |axis: usize| self.series.iter().flatten().map(move |point| point[axis]);
        let x_scale = match self.categories.len() {
            0 => Scale::spanning(values(0), self.is_x_log),
            count => Scale { first: -0.5, last: count as f64 - 0.5, is_log: false },
        };
        let y_scale = Scale::spanning(values(1), self.is_y_log);
        let baseline = height - BOTTOM;
        let padded = |share: f64| PADDING + share * (1.0 - 2.0 * PADDING);
        let x = |value: f64| percent(padded(x_scale.share(value)));
        let y = |value: f64| px(baseline - padded(y_scale.share(value)) * (baseline - TOP));
        html! {
            svg class="plot" height=(height) overflow="visible" role="img" {
                title { (title) }
                text x="0" y="12" { (self.y_label) }
                @for tick in y_scale.ticks() {
                    line class="grid" x1="0" x2="100%" y1=(y(tick)) y2=(y(tick)) {}
                    text x="-8" y=(y(tick)) dy="4" text-anchor="end" { (tick_label(tick)) }
                }
                @for (tick, label) in self.x_ticks(&x_scale) {
                    line class="grid" x1=(x(tick)) x2=(x(tick)) y1=(TOP) y2=(baseline + 4.0) {}
                    text x=(x(tick)) y=(baseline + 18.0) text-anchor="middle" { (label) }
                }
                text x="50%" y=(height - 3.0) text-anchor="middle" { (self.x_label) }
                @for (index, (points, shape)) in self.series.iter().zip(SHAPES).enumerate() {
                    // Categories have no order, so a line between them would suggest a trend that is not there.
                    @let line = if self.categories.is_empty() { means(points) } else { Vec::new() };
                    g class={ "series-" (index) } fill="currentColor" fill-opacity="0.75" {
                        g stroke="currentColor" stroke-width="1.5" stroke-linecap="round" {
                            @for ([x1, y1], [x2, y2]) in line.iter().zip(line.iter().skip(1)) {
                                line x1=(x(*x1)) y1=(y(*y1)) x2=(x(*x2)) y2=(y(*y2)) {}
                            }
                        }
                        // A path cannot be placed with a percentage, but a nested viewport can.
                        @for [at, value] in points {
                            svg x=(x(at + self.offset(index))) y=(y(*value)) overflow="visible" { path d=(shape) {} }
                        }
                    }
                }
            }
        }
    }

    /// Returns how far a series is moved aside within each category, so that it does not cover the others.
    fn offset(&self, index: usize) -> f64 {
        let count = self.series.len() as f64;
        let steps_from_middle = index as f64 - (count - 1.0) / 2.0;
        // Together, the series take half of a category's width.
        if self.categories.is_empty() { 0.0 } else { steps_from_middle * 0.5 / count }
    }

    /// Returns the position and label of each tick. Of many categories, only evenly spaced ones get a tick.
    fn x_ticks(&self, scale: &Scale) -> Vec<(f64, String)> {
        if self.categories.is_empty() {
            return scale.ticks().into_iter().map(|tick| (tick, tick_label(tick))).collect();
        }
        let labelled = self.categories.iter().enumerate().step_by(self.categories.len().div_ceil(LABELS_MAX));
        let chars_max = LABEL_CHARS / labelled.len();
        // A long label is shortened at its start, because categories are often file names that differ only at the end.
        let label = |name: &String| match name.chars().count() {
            count if count <= chars_max => name.clone(),
            count => "…".chars().chain(name.chars().skip(count + 1 - chars_max)).collect(),
        };
        labelled.map(|(index, name)| (index as f64, label(name))).collect()
    }
}

/// Returns the mean y at each distinct x of `points`, which must be sorted by x.
fn means(points: &[[f64; 2]]) -> Vec<[f64; 2]> {
    points.chunk_by(|a, b| a[0] == b[0]).map(|same| [same[0][0], mean(same)]).collect()
}

/// Returns the mean y of `points`, without overflowing.
pub fn mean(points: &[[f64; 2]]) -> f64 {
    points.iter().map(|[_, y]| y / points.len() as f64).sum()
}

/// Draws the marker of a series for a legend.
pub fn marker(index: usize) -> Html {
    html! {
        svg class={ "series-" (index) } width="10" height="10" viewBox="-5 -5 10 10" aria-hidden="true" {
            path d=[SHAPES.get(index)] fill="currentColor" {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_joins_the_means_of_negative_and_positive_values() {
        let series = vec![vec![[1.0, -4.0], [1.0, 0.0], [3.0, 4.0]]];
        let svg = Scatter { series, ..Scatter::default() }.svg("Loss", 168.0).into_string();
        assert!(svg.contains(r#"<line x1="4.00%" y1="101.0" x2="96.00%" y2="32.0">"#), "{svg}");
        assert_eq!(svg.matches("<path").count(), 3, "{svg}");
    }

    #[test]
    fn categories_are_not_joined_and_their_labels_are_bounded() {
        let categories: Vec<String> = (0..16).map(|index| format!("scans/page-{index:02}")).collect();
        let chart = Scatter { categories, series: vec![vec![[0.0, 1.0], [15.0, 2.0]]], ..Scatter::default() };
        let svg = chart.svg("Words", 200.0).into_string();
        assert!(svg.contains(">…ge-14<") && !svg.contains("ge-15") && !svg.contains("<line x1"), "{svg}");
    }
}
