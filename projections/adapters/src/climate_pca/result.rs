//! The result document of a `climate_pca` job.

use super::map::{self, Outline};
use super::sampling::Spectrum;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_contract::adapter::Metadata;
use forge_spec::fields::{Field, list, optional, required};
use forge_spec::results::format::{counted, estimate, grouped};
use forge_spec::results::report::{Content, Heatmaps, Report, Summary, Table, TimeSeries};
use forge_spec::results::{Document, File, Float, Numbers, list_of, unsigned, warnings_field};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Number of leading modes whose eigenvalue and variance fraction get their own columns in the table of a parameter
/// sweep.
const NUMBERED_MODES_MAX: usize = 10;
/// Labels for the principal components that a report plots, which are those of the modes whose spatial pattern is drawn
/// as a map.
const PC_LABELS: [&str; Heatmaps::SLICES_MAX] = ["PC 1", "PC 2", "PC 3", "PC 4", "PC 5", "PC 6"];

/// The result document of a `climate_pca` job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ClimatePcaResult {
    /// Number of samples: the time steps of all members.
    pub n: u64,
    /// Number of grid points.
    pub p: u64,
    /// Number of grid points without missing values.
    pub p_valid: u64,
    pub eigenvalues: Vec<Float>,
    pub variance_fraction: Vec<Float>,
    pub variance_fraction_error: Option<Vec<Float>>,
    /// The standard error of the sum of `variance_fraction`.
    pub explained_variance_error: Option<Float>,
    pub north_error: Vec<Float>,
    pub residual: Vec<Float>,
    pub total_variance: Float,
    pub total_variance_error: Option<Float>,
    /// Pairs of adjacent modes, numbered from 1, whose eigenvalues differ by less than their sampling error.
    pub degenerate: Vec<[usize; 2]>,
    pub eofs: Option<File>,
    pub pcs: Option<File>,
    pub netcdf: Option<File>,
    pub reconstruction: Option<Vec<File>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Document for ClimatePcaResult {
    const KIND: &'static str = "climate_pca";

    fn fields() -> Vec<Field> {
        let floats = || list_of(Float::describe());
        vec![
            required("n", unsigned(), "Number of samples: the time steps of all members."),
            required("p", unsigned(), "Number of grid points."),
            required("p_valid", unsigned(), "Number of grid points without missing values."),
            required("eigenvalues", floats(), "Variance of each mode, descending."),
            required("variance_fraction", floats(), "Fraction of `total_variance` explained by each mode."),
            optional("variance_fraction_error", floats(), "Standard error of each fraction."),
            optional("explained_variance_error", Float::describe(), "Standard error of the sum of the fractions."),
            required(
                "north_error",
                floats(),
                "Standard error of each eigenvalue (North et al. 1982). Like the other errors, it assumes independent \
                 Gaussian samples, and is too small if they are autocorrelated.",
            ),
            required(
                "residual",
                floats(),
                "Relative residual ‖C v − λ v‖ / λ of each mode, which bounds the numerical error of its eigenvalue.",
            ),
            required("total_variance", Float::describe(), "Total variance of the weighted data."),
            optional("total_variance_error", Float::describe(), "Standard error of `total_variance`."),
            required(
                "degenerate",
                list_of(list(unsigned(), 2..=2)),
                "Pairs of adjacent modes, numbered from 1, whose eigenvalues differ by less than the sampling error.",
            ),
            optional(
                "eofs",
                File::describe(),
                "EOFs as a `.npy` file of shape (modes, grid…), with NaN at masked points. Each is a unit vector in the \
                 weighted space; `eof · √eigenvalue / weight` converts it to the units of the data.",
            ),
            optional(
                "pcs",
                File::describe(),
                "Principal components as a `.npy` file of shape (n, modes). The variance of each is its eigenvalue.",
            ),
            optional(
                "netcdf",
                File::describe(),
                "A NetCDF file with `eof`, `pc`, `eigenvalue`, `variance_fraction`, their errors and `weight`, on the \
                 coordinates of the input and with its attributes.",
            ),
            optional(
                "reconstruction",
                list_of(File::describe()),
                "One `.npy` file per input file, or per member of a file that has several, reconstructed from the retained modes.",
            ),
            warnings_field(),
        ]
    }

    fn numbers(&self, _spec_json: &[u8]) -> Numbers {
        let spectrum = self.spectrum();
        let (explained, explained_error) = self.explained(0..self.variance_fraction.len());
        let total = self.total_variance.0;
        let mut numbers = vec![
            ("explained_variance".into(), explained),
            ("explained_variance_error".into(), explained_error),
            ("total_variance".into(), total),
            ("total_variance_error".into(), total * spectrum.total_error()),
        ];
        let modes = 0..self.variance_fraction.len().min(NUMBERED_MODES_MAX);
        for mode in modes.clone() {
            let (fraction, error) = self.explained(mode..mode + 1);
            let name = format!("variance_fraction_{}", mode + 1);
            numbers.extend([(name.clone(), fraction), (name + "_error", error)]);
        }
        for ((mode, eigenvalue), error) in modes.zip(&self.eigenvalues).zip(&self.north_error) {
            let name = format!("eigenvalue_{}", mode + 1);
            numbers.extend([(name.clone(), eigenvalue.0), (name + "_error", error.0)]);
        }
        numbers
    }

    fn summary(&self, _spec_json: &[u8]) -> Summary {
        let mode_count = self.variance_fraction.len();
        let (explained, error) = self.explained(0..mode_count);
        let percentage = estimate(100.0 * explained, 100.0 * error);
        Summary {
            number: percentage.value,
            error: Some(percentage.error),
            unit: format!("% of variance in {}", counted(mode_count as u64, "mode")),
            ..Summary::estimate(explained, Some(error))
        }
    }

    fn report(&self, _spec: &Value, metadata: &Metadata) -> Report {
        let caption = format!(
            "EOF analysis of {} at {} (± one standard error)",
            counted(self.n, "sample"),
            counted(self.p_valid, "grid point")
        );
        let mut report = Report { caption, warnings: self.warnings.clone(), ..Report::default() };
        let total = self.total_variance.0;
        report.statistic("Explained variance", self.percentage(0..self.variance_fraction.len()));
        report.statistic("Total variance", estimate(total, total * self.spectrum().total_error()).to_string());
        report.explain_errors("by North's rule, which assumes independent Gaussian samples");
        report.statistic("Samples", grouped(self.n));
        report.statistic("Valid grid points", format!("{} of {}", grouped(self.p_valid), grouped(self.p)));
        if !self.degenerate.is_empty() {
            let pairs: Vec<String> =
                self.degenerate.iter().map(|[first, second]| format!("{first}–{second}")).collect();
            report.statistic("Degenerate modes", format!("{} (North's rule)", pairs.join(", ")));
        }
        let eofs = self.eofs.map(|file| report.file("eofs", "EOFs", "npy", file));
        let pcs = self.pcs.map(|file| report.file("pcs", "Principal components", "npy", file));
        let mode_count = self.eigenvalues.len();
        let mut omission_notes = Vec::new();
        if mode_count > Heatmaps::SLICES_MAX {
            omission_notes.push(format!("First {} of {mode_count} modes", Heatmaps::SLICES_MAX));
        }
        if let Some(file) = self.netcdf {
            report.file("netcdf", "EOFs and PCs with coordinates", "nc", file);
        }
        for (index, file) in self.reconstruction.iter().flatten().enumerate() {
            report.file(format!("reconstruction.{index}"), format!("Reconstruction {index}"), "npy", *file);
        }
        if let Some(array) = eofs
            && let Some(grid) = metadata.get("grid")
            && let Ok(grid) = Outline::deserialize(grid)
        {
            let (raster, mut notes) = map::raster(&grid);
            let leading = 0..self.variance_fraction.len().min(Heatmaps::SLICES_MAX);
            let labels =
                leading.map(|mode| format!("EOF {} ({})", mode + 1, self.percentage(mode..mode + 1))).collect();
            notes.push("In brackets: explained variance ± one standard error".into());
            notes.extend(omission_notes.clone());
            report.section("EOFs", Content::Heatmaps(Heatmaps { array, raster, labels, is_masked: true, notes }));
        }
        if let Some(array) = pcs {
            let labels = PC_LABELS.into_iter().take(mode_count).collect();
            report.section(
                "Principal components",
                Content::TimeSeries(TimeSeries { array, labels, notes: omission_notes }),
            );
        }
        report.plot_hint = Some("submit the job with `outputs=eofs` to get maps");
        report.section("Modes", Content::Table(self.modes()));
        report
    }
}

impl ClimatePcaResult {
    /// Returns the fractions of variance in a form that can compute their standard errors. Reports recompute the errors
    /// in this way, because the error fields of a document are optional.
    fn spectrum(&self) -> Spectrum {
        Spectrum::new(self.n, &self.variance_fraction)
    }

    /// Returns the fraction of the variance that some modes explain together, and its standard error.
    fn explained(&self, modes: Range<usize>) -> (f64, f64) {
        let fraction = self.variance_fraction[modes.clone()].iter().map(|fraction| fraction.0).sum();
        (fraction, self.spectrum().fraction_error(modes))
    }

    /// Formats what [`Self::explained`] returns: `71.3 ± 2.1%`.
    fn percentage(&self, modes: Range<usize>) -> String {
        let (fraction, error) = self.explained(modes);
        format!("{}%", estimate(100.0 * fraction, 100.0 * error))
    }

    /// Tabulates each mode's eigenvalue and its share of the variance, with their standard errors.
    fn modes(&self) -> Table {
        let modes = (0..self.variance_fraction.len()).zip(&self.eigenvalues).zip(&self.north_error);
        let rows = modes.map(|((mode, value), error)| {
            vec![grouped(mode as u64 + 1), estimate(value.0, error.0).to_string(), self.percentage(mode..mode + 1)]
        });
        Table {
            columns: vec!["Mode", "Eigenvalue", "Explained variance"],
            rows: rows.collect(),
            bars: self.variance_fraction.iter().map(|fraction| fraction.0).collect(),
        }
    }
}
