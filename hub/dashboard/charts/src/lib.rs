//! SVG charts and heatmaps, shared by the dashboard and `forge job result --plot`.
//!
//! # Examples
//! ```
//! use forge_spec::results::report::Chart;
//!
//! let chart = Chart { bars: vec![[0.0, 1.0, 3.0], [1.0, 2.0, 5.0]], ..Chart::default() };
//! let svg = forge_charts::file::chart("Histogram", &chart);
//! assert!(svg.starts_with("<svg"));
//! ```

pub mod file;
pub mod heatmap;
mod plot;
mod scale;
pub mod scatter;
pub mod time_series;

pub use plot::plot;
pub use scale::Scale;

/// An SVG document with the world's coastlines as the path `#coast`, in tenths of a degree east and south.
pub const COASTLINES: &str = include_str!("../assets/coast.svg");

/// Formats a fraction of the chart's width as an SVG length.
pub fn percent(fraction: f64) -> String {
    format!("{:.2}%", fraction * 100.0)
}

/// Formats a length in pixels.
fn px(length: f64) -> String {
    format!("{length:.1}")
}
