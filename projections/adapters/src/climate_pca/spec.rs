//! The spec of a `climate_pca` job.

use super::fields::describe;
use crate::waivers::{Doubts, Tolerance};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Digest, FailureCode};
use forge_spec::faults::Faults;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum length of `members`. A `manifest` can list more.
pub const MEMBERS_MAX: usize = 512;
/// Maximum number of modes. The result document lists them all.
pub const MODES_MAX: u64 = 256;
/// The number of modes if the spec names none and the data has that many.
pub const MODES_DEFAULT: u64 = 10;
/// Maximum length of a variable name.
pub const NAME_BYTES_MAX: usize = 255;
/// The problems that fail a job unless it waives them.
pub const DOUBTS: Doubts = &[
    "ambiguous_variable",
    "assumed_times",
    "irregular_grid",
    "level_differs",
    "moving_grid",
    "repeated_meridian",
    "repeated_samples",
    "undeclared_fill_value",
    "units_differ",
    "unknown_dimension",
    "variable_differs",
];

/// The format of the input files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Layout {
    Npy,
    /// Classic or NetCDF-4.
    Netcdf,
}

/// Source of the latitudes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Latitude {
    FromFile,
    #[serde(untagged)]
    Blob(Digest),
}

/// Weighting of anomalies by latitude.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Weights {
    SqrtCosLat,
    CosLat,
    None,
}

/// The mean that anomalies are taken from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Center {
    /// The mean of all members.
    Grand,
    /// Each member's own mean.
    Member,
}

/// The climatology that is subtracted to remove the seasonal cycle.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Deseasonalize {
    None,
    Monthly,
    Daily,
}

/// Which values count as missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mask {
    Nan,
    /// Fill values, in addition to NaN.
    Fill,
}

/// An output that a job can request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Output {
    Eigenvalues,
    Eofs,
    Pcs,
    Netcdf,
    Reconstruction,
}

/// A validated spec. Field order defines the canonical JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Spec {
    /// Exactly one of `members` and `manifest` is set.
    pub members: Option<Vec<Digest>>,
    pub manifest: Option<Digest>,
    pub layout: Option<Layout>,
    pub var: Option<String>,
    pub lat: Option<Latitude>,
    pub weights: Option<Weights>,
    /// The file with the grid cell areas. If only `area_var` is set, the areas are read from the first input file.
    pub area: Option<Digest>,
    pub area_var: Option<String>,
    pub center: Center,
    pub deseasonalize: Deseasonalize,
    pub detrend: bool,
    /// Delta degrees of freedom, subtracted from the covariance's divisor (once per member if centered by member).
    pub ddof: u64,
    pub modes: Option<u64>,
    pub mask: Mask,
    /// The outputs to produce, sorted.
    pub outputs: Vec<Output>,
    /// Whether warnings are errors.
    pub strict: bool,
    /// The doubts about the input that the job accepts as warnings, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waive: Vec<FailureCode>,
}

/// The part of a spec that says what to read from a file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Selection {
    pub layout: Option<Layout>,
    pub var: Option<String>,
    pub mask: Mask,
}

impl Spec {
    /// Returns which problems with the input this job accepts.
    pub fn tolerance(&self) -> Tolerance<'_> {
        Tolerance { doubts: DOUBTS, is_strict: self.strict, waived: &self.waive }
    }

    /// Returns whether the job requests this output.
    pub fn wants(&self, output: Output) -> bool {
        self.outputs.contains(&output)
    }

    /// Returns whether the user supplies cell areas.
    pub fn has_areas(&self) -> bool {
        self.area.is_some() || self.area_var.is_some()
    }

    /// Returns the fields that determine what is read from each file.
    pub fn selection(&self) -> Selection {
        Selection { layout: self.layout, var: self.var.clone(), mask: self.mask }
    }

    /// Returns the blobs that the spec itself names, sorted and deduplicated.
    pub fn inputs(&self) -> Vec<Digest> {
        let mut inputs: Vec<Digest> =
            self.members.iter().flatten().copied().chain(self.manifest).chain(self.area).collect();
        if let Some(Latitude::Blob(digest)) = self.lat {
            inputs.push(digest);
        }
        inputs.sort_unstable();
        inputs.dedup();
        inputs
    }

    /// Parses and validates a submitted spec.
    pub fn read(value: &Value, faults: &mut Faults) -> Option<Spec> {
        let mut spec: Spec = describe().read(value, faults)?;
        match (&spec.members, spec.manifest) {
            (None, None) => {
                let detail = "either `members` or `manifest` is required";
                faults.add("/spec/members", FailureCode::MissingField, detail, "add `members=@sst.nc`");
            }
            (Some(_), Some(_)) => {
                let detail = "`members` and `manifest` cannot be combined";
                faults.add("/spec/manifest", FailureCode::NotApplicable, detail, "remove one of them");
            }
            _ => {}
        }
        if spec.weights.is_some() && spec.has_areas() {
            faults.add(
                "/spec/weights",
                FailureCode::Conflict,
                "`weights` cannot be combined with cell areas (`area` or `area_var`)",
                "remove `weights`",
            );
        }
        for (pointer, name) in [("/spec/var", &spec.var), ("/spec/area_var", &spec.area_var)] {
            let Some(name) = name.as_ref().filter(|name| !(1..=NAME_BYTES_MAX).contains(&name.len())) else { continue };
            let detail = format!("the variable name must be 1 to {NAME_BYTES_MAX} bytes long, got {}", name.len());
            faults.add(pointer, FailureCode::OutOfRange, detail, "use a variable name listed by `ncdump -h`");
        }
        for (i, output) in spec.outputs.iter().enumerate() {
            if spec.outputs[..i].contains(output) {
                let pointer = format!("/spec/outputs/{i}");
                faults.add(pointer, FailureCode::Duplicate, "this output is listed twice", "remove the duplicate");
            }
        }
        spec.outputs.sort_unstable();
        spec.waive.sort_unstable_by_key(|code| code.name());
        spec.waive.dedup();
        Some(spec)
    }
}
