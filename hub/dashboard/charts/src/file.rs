//! Standalone SVG files, with a title, notes and their own stylesheet.

use crate::heatmap::{Panel, Panels};
use crate::time_series::Lines;
use crate::{COASTLINES, plot, px};
use base64::prelude::{BASE64_STANDARD, Engine};
use forge_spec::results::report::Chart;
use maud::{Html, html};

/// The margin around the drawing. Like all lengths here, it is in pixels.
const MARGIN: f64 = 20.0;
const LINE_HEIGHT: f64 = 17.0;
const PLOT_WIDTH: f64 = 630.0;
const PLOT_HEIGHT: f64 = 340.0;
/// Room for the labels of the y axis.
const GUTTER: f64 = 50.0;

/// Returns a chart as an SVG document.
pub fn chart(title: &str, chart: &Chart) -> String {
    let content = html! {
        svg x=(GUTTER) width=(PLOT_WIDTH) overflow="visible" { (plot(title, chart, PLOT_HEIGHT)) }
    };
    document(title, &chart.notes, (GUTTER + PLOT_WIDTH, PLOT_HEIGHT), content)
}

/// Returns time series as an SVG document, one below the other.
pub fn time_series(title: &str, lines: &Lines) -> String {
    let mut plots = Vec::new();
    let mut top = 0.0;
    for (chart, height) in lines.with_heights() {
        plots.push(html! {
            svg x=(GUTTER) y=(top) width=(PLOT_WIDTH) overflow="visible" { (plot(&chart.y_label, chart, height)) }
        });
        top += height + MARGIN;
    }
    document(title, &lines.notes, (GUTTER + PLOT_WIDTH, top - MARGIN), html! { @for one in plots { (one) } })
}

/// Returns heatmaps as an SVG document, two to a row, with their images and coastlines embedded.
pub fn heatmaps(title: &str, Panels { panels, notes, warnings }: &Panels) -> String {
    let (cell_width, cell_height) =
        panels.first().map_or((0.0, 0.0), |panel| (panel.width + MARGIN, panel.height() + MARGIN));
    let draw = |panel: &Panel| panel.svg(&format!("data:image/png;base64,{}", BASE64_STANDARD.encode(panel.png())), "");
    let content = html! {
        @if panels.iter().any(|panel| panel.bounds.is_some()) { defs { (Html::from_already_escaped_const(COASTLINES)) } }
        @for (index, panel) in panels.iter().enumerate() {
            @let x = (index % 2) as f64 * cell_width;
            @let y = (index / 2) as f64 * cell_height;
            g transform={ "translate(" (px(x)) " " (px(y)) ")" } { (draw(panel)) }
        }
    };
    let size =
        (panels.len().min(2) as f64 * cell_width - MARGIN, panels.len().div_ceil(2) as f64 * cell_height - MARGIN);
    document(title, &[&notes[..], warnings].concat(), size, content)
}

/// Wraps `content` of the given size in an SVG document, below the title and one line for each note.
fn document(title: &str, notes: &[String], (width, height): (f64, f64), content: Html) -> String {
    let baseline = |line: usize| MARGIN + 12.0 + line as f64 * LINE_HEIGHT;
    let top = baseline(notes.len() + 1);
    let width = px(width + 2.0 * MARGIN);
    let height = px(top + height + MARGIN);
    let svg = html! {
        svg xmlns="http://www.w3.org/2000/svg" width=(width) height=(height) viewBox={ "0 0 " (width) " " (height) }
            font-family="system-ui, sans-serif" font-size="12"
        {
            style { (Html::from_already_escaped_const(include_str!("../assets/file.css"))) }
            rect width="100%" height="100%" fill="#fff" {}
            text class="title" x=(MARGIN) y=(baseline(0) - 3.0) { (title) }
            @for (line, note) in notes.iter().enumerate() {
                text x=(MARGIN) y=(baseline(line + 1)) { (note) }
            }
            g transform={ "translate(" (MARGIN) " " (top) ")" } { (content) }
        }
    };
    svg.into_string() + "\n"
}
