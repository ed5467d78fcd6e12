//! The spec of a catastrophe model.

use super::damage::Vulnerability;
use super::fields::describe;
use super::formats::Perturb;
use super::rates::Rates;
use crate::canonical::{canonical, without_minus_zero};
use crate::faults::Faults;
use alloc::format;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_event::limits::INLINE_BYTES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Most perturbed members per track.
pub const MEMBERS_MAX: u64 = 1_000_000;
/// Most simulated years.
pub const YEARS_MAX: u64 = 10_000_000;
/// Most return periods. Their curves are in the result document.
pub const PERIODS_MAX: usize = 64;
/// Most points of a vulnerability table. The table is in every payload.
pub const TABLE_MAX: usize = 512;
/// Longest return period. Units: years.
pub(super) const PERIOD_MAX: f64 = 1e9;

pub(super) const WIND_NAMES: [&str; 4] = ["H08", "H80", "H10", "ER11"];

/// The format of the tracks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    Csv,
    Hurdat2,
    Ibtracs,
}

/// The wind model.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Wind {
    H08,
    H80,
    H10,
    ER11,
}

impl Wind {
    pub fn name(self) -> &'static str {
        WIND_NAMES[self as usize]
    }

    /// True if the model needs the maximum wind of each node.
    pub fn needs_vmax(self) -> bool {
        matches!(self, Wind::H80 | Wind::ER11)
    }
}

/// A spec without faults, in the order of its canonical JSON.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Spec {
    pub tracks: Digest,
    pub tracks_format: Format,
    pub exposure: Digest,
    /// Number of perturbed members per track.
    pub members: u32,
    pub include_original: bool,
    /// `None` if `members` is 0.
    pub perturb: Option<Perturb>,
    /// Time between resampled nodes; `None` keeps the given ones. Units: hours.
    pub dt_h: Option<f64>,
    pub wind: Wind,
    /// Units: m/s.
    pub wind_threshold: f64,
    #[serde(with = "VulnerabilityJson")]
    pub vulnerability: Vulnerability,
    /// Every track occurs once in this many years. Either this or `rates` is there.
    pub years: Option<f64>,
    pub rates: Option<Rates>,
    pub years_simulated: Option<u64>,
    /// Ascending. Units: years.
    pub return_periods: Vec<f64>,
    pub seed: u64,
    pub stream: u64,
    /// Turn warnings into errors.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub strict: bool,
}

/// The JSON form of a [`Vulnerability`]. In payloads it has a shorter one.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Vulnerability", tag = "kind", rename_all = "lowercase")]
enum VulnerabilityJson {
    Analytic { v_threshold: f64, v_half: f64 },
    Table { v: Vec<f64>, mdr: Vec<f64> },
}

impl Spec {
    /// Number of cells per track: perturbed members and perhaps the original.
    pub fn cells_per_track(&self) -> u64 {
        u64::from(self.members) + u64::from(self.include_original)
    }

    /// Rate of each cell of a track. Units: events per year.
    pub fn cell_rate(&self, track: usize) -> f64 {
        let lambda = match (&self.rates, self.years) {
            (Some(Rates::Each(rates)), _) => rates.get(track).copied().unwrap_or(0.0),
            (None, Some(years)) => 1.0 / years,
            _ => panic!("rates are loaded before they are asked for"),
        };
        lambda / self.cells_per_track() as f64
    }

    /// Reads a spec sent by a client.
    pub fn read(value: &Value, faults: &mut Faults) -> Option<Spec> {
        // Equal specs have equal canonical bytes.
        let mut spec: Spec = describe().read(&without_minus_zero(value), faults)?;
        if spec.cells_per_track() == 0 {
            let detail = "without the original track there must be members, or nothing is left to run";
            let fix = "ask for 1 or more, or set `include_original` to true";
            faults.add("/spec/members", "out-of-range", detail, fix);
        }
        spec.perturb = spec.perturb.filter(|_| spec.members > 0);
        check_vulnerability(&spec.vulnerability, faults);
        match (&spec.years, &spec.rates) {
            (None, None) => {
                let detail = "one of `years` and `rates` says how often the tracks come";
                let fix = "add \"years\": 50 if the tracks are those of 50 years";
                faults.add("/spec/years", "missing-field", detail, fix);
            }
            (Some(_), Some(_)) => {
                let detail = "`years` and `rates` are two ways to say the same thing";
                faults.add("/spec/rates", "conflict", detail, "leave one of them out");
            }
            _ => {}
        }
        faults.check_ascending("/spec/return_periods", &spec.return_periods);
        if canonical(&spec).len() > INLINE_BYTES_MAX {
            let detail = format!("the spec has more than {INLINE_BYTES_MAX} bytes");
            let fix = "give `years` instead, or name a .npy blob that holds the rates";
            faults.add("/spec/rates", "too-large-inline", detail, fix);
        }
        Some(spec)
    }
}

fn check_vulnerability(vulnerability: &Vulnerability, faults: &mut Faults) {
    match vulnerability {
        Vulnerability::Analytic { v_threshold, v_half } if v_half <= v_threshold => {
            let detail = format!(
                "half of the value is lost at {v_half:?} m/s, which must be above the threshold of {v_threshold:?}"
            );
            faults.add("/spec/vulnerability/v_half", "out-of-range", detail, "usual values are 25.7 and 74.7");
        }
        Vulnerability::Table { v, mdr } if v.len() != mdr.len() || v.is_empty() => {
            let detail =
                format!("`v` has {} points and `mdr` {}; both need the same number, 1 or more", v.len(), mdr.len());
            faults.add("/spec/vulnerability/mdr", "length-mismatch", detail, "give a damage ratio for each wind");
        }
        Vulnerability::Table { v, .. } => faults.check_ascending("/spec/vulnerability/v", v),
        Vulnerability::Analytic { .. } => {}
    }
}
