//! A result prepared for display, in terms that are the same for every kind.

use super::File;
use super::format::{Estimate, counted, estimate, grouped, large};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;
use forge_event::Digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Half-width of a two-sided 95% confidence interval, in standard errors.
pub const Z_95: f64 = 1.96;

/// A result in one line, such as `543.8 ± 2.1 million per year` or `615 frames`.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize)]
pub struct Summary {
    pub number: String,
    /// The standard error of `number`, if it is an estimate.
    pub error: Option<String>,
    /// The words after the numbers, with a leading space; may be empty.
    pub unit: String,
    /// The unrounded estimate and its standard error, if they are finite.
    pub value: Option<f64>,
    pub standard_error: Option<f64>,
}

impl Summary {
    /// Creates a summary from a formatted number and the words that follow it.
    pub fn text(number: String, unit: String) -> Summary {
        Summary { number, unit, ..Summary::default() }
    }

    /// A count of things with a regular plural.
    pub fn count(count: u64, noun: &str) -> Summary {
        let number = grouped(count);
        let unit = counted(count, noun).split_off(number.len());
        Summary::text(number, unit)
    }

    /// An estimate, rounded to the precision that its standard error justifies.
    pub fn estimate(value: f64, standard_error: Option<f64>) -> Summary {
        let standard_error = standard_error.filter(|error| value.is_finite() && error.is_finite());
        let (number, error, unit) = match standard_error.map(|error| estimate(value, error)) {
            Some(Estimate { value, error, unit }) => (value, Some(error), unit.into()),
            None => (large(value), None, String::new()),
        };
        Summary { number, error, unit, value: super::Float(value).finite(), standard_error }
    }

    /// Formats the summary, and appends `(SE)` if it has a standard error. Use this where no caption explains the ±.
    pub fn labelled(&self) -> String {
        if self.error.is_some() { format!("{self} (SE)") } else { format!("{self}") }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.error {
            Some(error) => write!(f, "{} ± {error}{}", self.number, self.unit),
            None => write!(f, "{}{}", self.number, self.unit),
        }
    }
}

/// Everything that clients show of a result. The CLI renders it as text or SVG, the dashboard as HTML.
#[derive(Clone, Default, Debug)]
pub struct Report {
    pub summary: Summary,
    /// What `summary` measures, as a phrase.
    pub caption: String,
    /// Labels in sentence case, with formatted values.
    pub statistics: Vec<(String, String)>,
    /// `forge job result --plot` draws the first section that is a chart, a set of heatmaps or a set of time series.
    pub sections: Vec<Section>,
    pub warnings: Vec<String>,
    pub files: Vec<OutputFile>,
    /// If the result has a single output file, the input file that it is named after. For example, the output
    /// `holiday.mp4` takes its name from the input `holiday.mov`.
    pub named_after: Option<Digest>,
    pub follow_up: Option<FollowUp>,
    /// What to change in the spec to get a plot, for results that have none.
    pub plot_hint: Option<&'static str>,
}

impl Report {
    /// Appends a labelled statistic.
    pub fn statistic(&mut self, label: impl Into<String>, value: impl Into<String>) {
        self.statistics.push((label.into(), value.into()));
    }

    /// Appends an "Uncertainty" statistic that reads "± is one standard error", followed by `qualification`, which says
    /// where the error comes from or how it was estimated.
    pub fn explain_errors(&mut self, qualification: &str) {
        self.statistic("Uncertainty", format!("± is one standard error {qualification}"));
    }

    /// Appends a section.
    pub fn section(&mut self, title: &'static str, content: Content) {
        self.sections.push(Section { title, content });
    }

    /// Adds an output file to the result's list of files, and returns the new entry of that list.
    pub fn file(
        &mut self,
        name: impl Into<String>,
        label: impl Into<String>,
        extension: &str,
        file: File,
    ) -> OutputFile {
        let output = OutputFile { name: name.into(), label: label.into(), extension: extension.into(), file };
        self.files.push(output.clone());
        output
    }
}

/// Returns a warning for each non-zero count of NaN or infinite values, such as `NaN samples: 3`.
pub fn non_finite_warnings(noun: &str, nan_count: u64, infinite_count: u64) -> impl Iterator<Item = String> {
    let counts = [("NaN", nan_count), ("infinite", infinite_count)].into_iter().filter(|(_, count)| *count > 0);
    counts.map(move |(adjective, count)| format!("{adjective} {noun}: {}", grouped(count)))
}

/// A titled part of a report.
#[derive(Clone, Debug)]
pub struct Section {
    pub title: &'static str,
    pub content: Content,
}

/// What a section of a report shows.
#[derive(Clone, Debug)]
pub enum Content {
    /// A chart, and its data for terminals and screen readers.
    Chart(Chart, Table),
    Table(Table),
    Heatmaps(Heatmaps),
    TimeSeries(TimeSeries),
    /// A video that browsers can play.
    Video(OutputFile),
}

/// Formatted cells. The first column labels the rows; the others hold numbers.
#[derive(Clone, Default, Debug)]
pub struct Table {
    pub columns: Vec<&'static str>,
    pub rows: Vec<Vec<String>>,
    /// Relative lengths of a bar to draw in each row; empty for no bars.
    pub bars: Vec<f64>,
}

/// Bars and lines over a common pair of axes. Points that are not finite are not drawn.
#[derive(Clone, Default, Debug)]
pub struct Chart {
    pub x_label: String,
    pub y_label: String,
    pub is_x_log: bool,
    /// Range of the y axis; data outside it is clipped. The default is from zero to the largest value.
    pub y_range: Option<[f64; 2]>,
    /// Left edge, right edge and height of each bar.
    pub bars: Vec<[f64; 3]>,
    pub series: Vec<Series>,
    /// Position and label of a vertical line.
    pub marker: Option<(f64, String)>,
    pub notes: Vec<String>,
}

/// A line, optionally inside a shaded band.
#[derive(Clone, Default, Debug)]
pub struct Series {
    /// The legend entry; empty for none.
    pub name: String,
    pub points: Vec<[f64; 2]>,
    /// Position, lower bound and upper bound.
    pub band: Vec<[f64; 3]>,
}

/// Slices of a `.npy` array in C order, each drawn as an image with a diverging colour scale.
#[derive(Clone, Debug)]
pub struct Heatmaps {
    pub array: OutputFile,
    pub raster: Raster,
    /// A label for each slice that is drawn, starting with the array's first slice. Slices without a label are not
    /// drawn.
    pub labels: Vec<String>,
    /// Whether NaN marks masked points, as opposed to being a numerical problem worth a warning.
    pub is_masked: bool,
    pub notes: Vec<String>,
}

impl Heatmaps {
    pub const SLICES_MAX: usize = 6;
}

/// Columns of a `.npy` matrix in C order that has a row per time step, each drawn as a line around zero.
#[derive(Clone, Debug)]
pub struct TimeSeries {
    pub array: OutputFile,
    /// A label for each column that is drawn, starting with the first column. Columns without a label are not drawn.
    pub labels: Vec<&'static str>,
    pub notes: Vec<String>,
}

/// Maps pixels to the elements of a slice: pixel (r, c) shows element `rows[r] + columns[c]`.
#[derive(Clone, Debug)]
pub struct Raster {
    /// Elements per slice.
    pub slice_len: usize,
    /// The element offset of each pixel row, from top to bottom.
    pub rows: Vec<usize>,
    pub columns: Vec<usize>,
    /// West, south, east and north edge in degrees, if the image is a map in equirectangular projection.
    pub bounds: Option<[f64; 4]>,
}

impl Raster {
    /// Longer axes are subsampled to this many pixels.
    pub const SIDE_MAX: usize = 360;

    /// Returns the offsets of evenly spaced elements along an axis.
    pub fn axis(length: usize, stride: usize) -> Vec<usize> {
        (0..length).step_by(length.div_ceil(Raster::SIDE_MAX).max(1)).map(|index| index * stride).collect()
    }
}

/// An output file that a report lists for download.
#[derive(Clone, Debug)]
pub struct OutputFile {
    /// The file's path in the document, such as `eofs` or `reconstruction.0`.
    pub name: String,
    pub label: String,
    pub extension: String,
    pub file: File,
}

/// A suggested next job of the same kind, which would produce something that this result lacks.
#[derive(Clone, Debug)]
pub struct FollowUp {
    /// A sentence that tells the user what the current result lacks.
    pub reason: &'static str,
    /// Link text, in the imperative.
    pub action: &'static str,
    pub spec: Value,
}
