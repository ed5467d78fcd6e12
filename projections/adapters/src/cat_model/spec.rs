//! The spec of a catastrophe model.

use super::DOUBTS;
use super::exports::Export;
use super::fields::describe;
use super::formats::Perturb;
use super::mapping::{self, Mapping};
use super::rates::Rates;
use super::vulnerability::Vulnerability;
use crate::waivers::Tolerance;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, FailureCode};
use forge_spec::canonical::{canonical, without_minus_zero};
use forge_spec::faults::{Faults, excerpt};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum number of randomly perturbed copies (`members`) per storm track.
pub const MEMBERS_MAX: u64 = 1_000_000;
/// Maximum number of simulated years.
pub const YEARS_MAX: u64 = 10_000_000;
/// Maximum number of return periods. Each adds a point to every curve in the result document.
pub const PERIODS_MAX: usize = 64;
/// Maximum number of points in a vulnerability table, which is sent in every payload.
pub const TABLE_MAX: usize = 512;
/// Maximum number of named vulnerability curves. With this limit, one byte can index all of them and the default curve.
pub const CURVES_MAX: usize = 255;
/// Maximum number of points in all vulnerability tables together.
const TABLES_MAX: usize = 3072;
/// Maximum number of columns that together define a group.
pub const GROUP_COLUMNS_MAX: usize = 8;
/// Maximum return period, in years.
pub(super) const PERIOD_MAX: f64 = 1e9;

pub(super) const WIND_NAMES: [&str; 4] = ["H08", "H80", "H10", "ER11"];

/// Track file format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Detected from the first row.
    Auto,
    Csv,
    Hurdat2,
    Ibtracs,
    Storm,
}

/// Wind field model.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Wind {
    H08,
    H80,
    H10,
    ER11,
}

impl Wind {
    /// Returns the name used in specs.
    pub fn name(self) -> &'static str {
        WIND_NAMES[self as usize]
    }

    /// Whether the wind model needs the maximum sustained wind at each track point, and not only the pressures.
    pub fn needs_vmax(self) -> bool {
        matches!(self, Wind::H80 | Wind::ER11)
    }
}

/// A validated spec. Field order defines the canonical JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Spec {
    pub tracks: Digest,
    pub tracks_format: Format,
    pub tracks_columns: Mapping,
    pub exposure: Digest,
    /// Number of randomly perturbed copies to generate from each storm track.
    pub members: u32,
    pub include_original: bool,
    /// How the copies of a track are perturbed, or `None` if `members` is 0.
    pub perturb: Option<Perturb>,
    /// The time step in hours that tracks are resampled to, or 0 to use their points as given. With `None`, each track
    /// segment is divided into equal steps of at most an hour, which are divided further as
    /// [`steps_in_hour`](super::wind::steps_in_hour) says.
    pub dt_h: Option<f64>,
    pub wind: Wind,
    /// Wind speeds below this threshold, in m/s, are ignored.
    pub wind_threshold: f64,
    #[serde(with = "VulnerabilityJson")]
    pub vulnerability: Vulnerability,
    /// Record length, which sets every track's annual rate to `1/years`. At most one of this and `rates` is set.
    pub years: Option<f64>,
    pub rates: Option<Rates>,
    pub years_simulated: Option<u64>,
    /// The return periods to report losses for, in years and in ascending order.
    pub return_periods: Vec<f64>,
    pub seed: u64,
    pub stream: u64,
    /// Treat warnings as errors.
    pub strict: bool,
    /// The [`DOUBTS`] to accept as warnings, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waive: Vec<FailureCode>,
    /// The exposure column whose values are the keys of `vulnerabilities`.
    pub vulnerability_by: Option<String>,
    #[serde(default)]
    pub vulnerabilities: BTreeMap<String, NamedCurve>,
    /// The exposure columns whose values together define a group of locations.
    #[serde(default)]
    pub group_by: Vec<String>,
    /// The optional tables to write, sorted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub export: Vec<Export>,
}

/// A value of [`Spec::vulnerabilities`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NamedCurve(#[serde(with = "VulnerabilityJson")] Vulnerability);

/// The JSON representation of [`Vulnerability`]. Payloads use postcard, which does not support tagged enums.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Vulnerability", tag = "kind", rename_all = "lowercase")]
enum VulnerabilityJson {
    Analytic { v_threshold: f64, v_half: f64 },
    Table { v: Vec<f64>, mdr: Vec<f64> },
}

impl Spec {
    /// Returns which problems with the input files the job tolerates.
    pub fn tolerance(&self) -> Tolerance<'_> {
        Tolerance { doubts: DOUBTS, is_strict: self.strict, waived: &self.waive }
    }

    /// Number of events per track: the perturbed members, plus the original if it is included.
    pub fn cells_per_track(&self) -> u64 {
        u64::from(self.members) + u64::from(self.include_original)
    }

    /// Returns the default vulnerability curve, and then the named ones in the order of their names.
    pub fn curves(&self) -> impl Iterator<Item = &Vulnerability> {
        core::iter::once(&self.vulnerability).chain(self.vulnerabilities.values().map(|curve| &curve.0))
    }

    /// Returns the highest mean damage ratio of any curve, over all wind speeds up to `wind`.
    pub fn ratio_max(&self, wind: f64) -> f64 {
        self.curves().map(|curve| curve.ratio_max(wind)).fold(0.0, f64::max)
    }

    /// Returns a copy of the spec in which `years` is `span`, the number of years that the tracks cover, or 1 if they
    /// have no dates. A spec that already has `years` or `rates` is copied unchanged.
    pub fn with_span(&self, span: Option<f64>) -> Spec {
        let mut spec = self.clone();
        if spec.years.is_none() && spec.rates.is_none() {
            spec.years = Some(span.unwrap_or(1.0));
        }
        spec
    }

    /// Returns the annual rate of each of a track's events.
    pub fn cell_rate(&self, track: usize) -> f64 {
        let track_rate = match (&self.rates, self.years) {
            (Some(Rates::Each(rates)), _) => rates.get(track).copied().unwrap_or(0.0),
            (None, Some(years)) => 1.0 / years,
            _ => panic!("the rates or the span of the tracks must be loaded first"),
        };
        track_rate / self.cells_per_track() as f64
    }

    /// Parses and validates a submitted spec.
    pub fn read(value: &Value, faults: &mut Faults) -> Option<Spec> {
        // Normalize -0 so that equal specs have equal canonical bytes.
        let mut spec: Spec = describe().read(&without_minus_zero(value), faults)?;
        spec.waive.sort_unstable_by_key(|code| code.name());
        spec.waive.dedup();
        spec.export.sort_unstable();
        spec.export.dedup();
        if spec.export.contains(&Export::Ylt) && spec.years_simulated.is_none() {
            let detail = "a year loss table needs simulated years";
            faults.add("/spec/export", FailureCode::Conflict, detail, "add `years_simulated=100000`, for example");
        }
        if spec.export.contains(&Export::GroupElt) && spec.group_by.is_empty() {
            let detail = "an event loss table by group needs groups";
            faults.add("/spec/export", FailureCode::Conflict, detail, "name columns of the exposure in `group_by`");
        }
        if spec.cells_per_track() == 0 {
            let detail = "the event set is empty because `members` is 0 and `include_original` is false";
            let fix = "set `members=1` or more, or `include_original=true`";
            faults.add("/spec/members", FailureCode::OutOfRange, detail, fix);
        }
        mapping::check(&spec.tracks_columns, faults);
        if !spec.tracks_columns.is_empty() && matches!(spec.tracks_format, Format::Hurdat2 | Format::Storm) {
            let detail = "the columns of HURDAT2 and STORM files are fixed, so they cannot be renamed";
            faults.add(
                "/spec/tracks_columns",
                FailureCode::Conflict,
                detail,
                "remove `tracks_columns` or `tracks_format`",
            );
        }
        // Without synthetic tracks, `perturb` has no effect, so it is left out of the canonical spec.
        if spec.members == 0 {
            spec.perturb = None;
        }
        check_curves(&spec, faults);
        if spec.years.is_some() && spec.rates.is_some() {
            faults.add(
                "/spec/rates",
                FailureCode::Conflict,
                "`years` and `rates` are mutually exclusive",
                "remove one of them",
            );
        }
        faults.check_ascending("/spec/return_periods", &spec.return_periods);
        if canonical(&spec).len() > INLINE_BYTES_MAX {
            let detail = format!("the spec exceeds {INLINE_BYTES_MAX} bytes");
            let (pointer, fix) = match spec.rates {
                Some(Rates::Each(_)) => {
                    ("/spec/rates", "upload the rates as a file with `rates=@rates.npy`, or use `years` instead")
                }
                _ => {
                    ("/spec/vulnerabilities", "use fewer vulnerability curves, or fewer wind speeds or digits in each")
                }
            };
            faults.add(pointer, FailureCode::TooLargeInline, detail, fix);
        }
        Some(spec)
    }
}

/// Checks each vulnerability curve, and that the named ones come with a column that chooses among them.
fn check_curves(spec: &Spec, faults: &mut Faults) {
    check_vulnerability("/spec/vulnerability", &spec.vulnerability, faults);
    for (name, curve) in &spec.vulnerabilities {
        let token = excerpt(name).replace('~', "~0").replace('/', "~1");
        check_vulnerability(&format!("/spec/vulnerabilities/{token}"), &curve.0, faults);
    }
    match (&spec.vulnerability_by, spec.vulnerabilities.is_empty()) {
        (Some(_), true) => faults.missing("/spec/vulnerabilities", r#"{"VALUE OF THE COLUMN": {"v_half": 60}}"#),
        (None, false) => faults.missing("/spec/vulnerability_by", r#""NAME OF AN EXPOSURE COLUMN""#),
        _ => {}
    }
    let points = |curve: &Vulnerability| if let Vulnerability::Table { v, .. } = curve { v.len() } else { 0 };
    let point_count: usize = spec.curves().map(points).sum();
    if point_count > TABLES_MAX {
        let detail = format!(
            "the vulnerability curves have {point_count} points in total, which exceeds the limit of {TABLES_MAX}"
        );
        faults.add("/spec/vulnerabilities", FailureCode::OutOfRange, detail, "use fewer curves or wind speeds");
    }
}

/// Adds a fault if the curve's wind speeds are out of order, or do not each have a damage ratio.
fn check_vulnerability(pointer: &str, vulnerability: &Vulnerability, faults: &mut Faults) {
    match vulnerability {
        Vulnerability::Analytic { v_threshold, v_half } if v_half <= v_threshold => {
            let detail = format!("`v_half` ({v_half:?} m/s) must be greater than `v_threshold` ({v_threshold:?} m/s)");
            faults.add(
                format!("{pointer}/v_half"),
                FailureCode::OutOfRange,
                detail,
                "Emanuel (2011) uses `vulnerability.v_threshold=25.7` and `vulnerability.v_half=74.7`",
            );
        }
        Vulnerability::Table { v, mdr } if v.len() != mdr.len() || v.is_empty() => {
            let detail =
                format!("`v` and `mdr` must be non-empty and of equal length, got {} and {}", v.len(), mdr.len());
            faults.add(
                format!("{pointer}/mdr"),
                FailureCode::LengthMismatch,
                detail,
                "provide one damage ratio per wind speed",
            );
        }
        Vulnerability::Table { v, .. } => faults.check_ascending(&format!("{pointer}/v"), v),
        Vulnerability::Analytic { .. } => {}
    }
}
