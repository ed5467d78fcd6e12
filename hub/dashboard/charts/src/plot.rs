//! Bars, lines and bands over a pair of axes.
//!
//! Horizontal positions are percentages and vertical ones are pixels, so a chart fills its container without stretching
//! its text. The labels of the y axis overflow to the left, where the container must leave a margin.

use crate::scale::{Scale, tick_label};
use crate::{percent, px};
use forge_spec::results::report::{Chart, Series};
use maud::{Html, html};

/// Space above the plot area for the name of the y axis, and below it for the x axis.
const TOP: f64 = 28.0;
const BOTTOM: f64 = 40.0;

/// Draws a chart as an `<svg class="plot">` that is `height` pixels high. `title` is its accessible name.
pub fn plot(title: &str, chart: &Chart, height: f64) -> Html {
    let bottom_margin = if chart.x_label.is_empty() { 6.0 } else { BOTTOM };
    let axes = Axes::of(chart, height - bottom_margin);
    let Axes { x, y, baseline } = axes;
    let legend_entries = chart.series.iter().enumerate().filter(|(_, series)| !series.name.is_empty());
    html! {
        svg class="plot" height=(height) overflow="visible" role="img" {
            title { (title) }
            text x="0" y="12" { (chart.y_label) }
            @for tick in y.ticks() {
                line class="grid" x1="0" x2="100%" y1=(axes.y(tick)) y2=(axes.y(tick)) {}
                text x="-8" y=(axes.y(tick)) dy="4" text-anchor="end" { (tick_label(tick)) }
            }
            @if !chart.x_label.is_empty() {
                @for tick in x.ticks() {
                    // A centred label at the right edge would stick out of the plot.
                    @let anchor = if x.share(tick) > 0.97 { "end" } else { "middle" };
                    line class="grid" x1=(axes.x(tick)) x2=(axes.x(tick)) y1=(TOP) y2=(baseline + 4.0) {}
                    text x=(axes.x(tick)) y=(baseline + 18.0) text-anchor=(anchor) { (tick_label(tick)) }
                }
                text x="50%" y=(height - 3.0) text-anchor="middle" { (chart.x_label) }
            }
            g class="series-0" fill="currentColor" {
                @for [from, to, value] in finite(&chart.bars) {
                    @let width = percent((x.share(to) - x.share(from)) * 0.95);
                    @let length = px(y.share(value) * (baseline - TOP));
                    rect x=(axes.x(from)) y=(axes.y(value)) width=(width) height=(length) {}
                }
            }
            @for (index, series) in chart.series.iter().enumerate() {
                g class={ "series-" (index) } fill="currentColor" { (axes.series(series)) }
            }
            @for (row, (index, series)) in legend_entries.enumerate() {
                @let top = TOP + 10.0 + 18.0 * row as f64;
                rect class={ "series-" (index) } x="10" y=(top) width="14" height="3" fill="currentColor" {}
                text class="label" x="30" y=(top + 6.0) { (series.name) }
            }
            @if let Some((at, label)) = chart.marker.as_ref().filter(|(at, _)| (x.first..=x.last).contains(at)) {
                // Put the label to the right of the marker, unless that is near the right edge.
                @let (dx, anchor) = if x.share(*at) < 0.6 { (6, "start") } else { (-6, "end") };
                line class="marker" x1=(axes.x(*at)) x2=(axes.x(*at)) y1=(TOP - 10.0) y2=(baseline) {}
                text class="label" x=(axes.x(*at)) y=(TOP - 2.0) dx=(dx) text-anchor=(anchor) { (label) }
            }
        }
    }
}

fn finite<const N: usize>(rows: &[[f64; N]]) -> impl DoubleEndedIterator<Item = [f64; N]> {
    rows.iter().copied().filter(|row| row.iter().all(|value| value.is_finite()))
}

#[derive(Clone, Copy)]
struct Axes {
    x: Scale,
    y: Scale,
    /// The bottom of the plot area, in pixels from the top.
    baseline: f64,
}

impl Axes {
    /// Fits the axes to the chart's data. By default, the y axis runs from 0 to 5% above the highest value.
    fn of(chart: &Chart, baseline: f64) -> Axes {
        let mut points = Vec::new();
        for [from, to, height] in finite(&chart.bars) {
            points.extend([[from, height], [to, height]]);
        }
        for series in &chart.series {
            points.extend(finite(&series.points));
            points.extend(finite(&series.band).map(|[at, _, high]| [at, high]));
        }
        let highest = points.iter().map(|[_, y]| *y).fold(0.0, f64::max);
        let [first, last] = chart.y_range.unwrap_or([0.0, if highest > 0.0 { highest * 1.05 } else { 1.0 }]);
        let x = Scale::spanning(points.iter().map(|[x, _]| *x), chart.is_x_log);
        Axes { x, y: Scale { first, last, is_log: false }, baseline }
    }

    fn x(&self, value: f64) -> String {
        percent(self.x.share(value))
    }

    fn y(&self, value: f64) -> String {
        px(self.baseline - self.y.share(value) * (self.baseline - TOP))
    }

    /// Draws a series as a line, on top of its shaded range (its band) if it has one. A named series also gets a dot at
    /// each point.
    fn series(&self, series: &Series) -> Html {
        let upper = finite(&series.band).map(|[at, _, high]| (at, high));
        let lower = finite(&series.band).rev().map(|[at, low, _]| (at, low));
        let corner = |(at, value)| format!("{},{}", px(self.x.share(at) * 1000.0), self.y(value));
        let outline: Vec<String> = upper.chain(lower).map(corner).collect();
        let points: Vec<[f64; 2]> = finite(&series.points).collect();
        html! {
            // SVG polygons cannot have coordinates in percent, so the band is drawn 1000 units wide and stretched to
            // fit. Stretching would distort a stroke, so the curve consists of `line` elements, which accept
            // percentages.
            @if !outline.is_empty() {
                svg width="100%" height=(self.baseline) viewBox={ "0 0 1000 " (self.baseline) } preserveAspectRatio="none" {
                    polygon points=(outline.join(" ")) opacity="0.16" {}
                }
            }
            g stroke="currentColor" stroke-width="1.75" stroke-linecap="round" {
                @for ([x1, y1], [x2, y2]) in points.iter().zip(points.iter().skip(1)) {
                    line x1=(self.x(*x1)) y1=(self.y(*y1)) x2=(self.x(*x2)) y2=(self.y(*y2)) {}
                }
            }
            @if !series.name.is_empty() {
                @for [x, y] in &points { circle cx=(self.x(*x)) cy=(self.y(*y)) r="2.5" {} }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_band_stops_at_an_infinite_bound() {
        let band = vec![[10.0, 4.0, 6.0], [20.0, 4.0, 6.0], [50.0, 4.0, f64::INFINITY]];
        let series = Series { points: vec![[10.0, 5.0], [20.0, 5.0], [50.0, 5.0]], band, ..Series::default() };
        let chart = Chart { series: vec![series], y_range: Some([0.0, 10.0]), ..Chart::default() };
        let svg = plot("Losses", &chart, 134.0).into_string();
        assert!(svg.contains(r#"points="0.0,68.0 250.0,68.0 250.0,88.0 0.0,88.0""#), "{svg}");
    }

    #[test]
    fn a_chart_without_finite_data_is_still_valid() {
        let chart = Chart { x_label: "x < y".into(), bars: vec![[0.0, 1.0, f64::NAN]], ..Chart::default() };
        let svg = plot("Empty", &chart, 200.0).into_string();
        assert!(!svg.contains("NaN") && !svg.contains("<rect") && svg.contains("x &lt; y"), "{svg}");
    }
}
