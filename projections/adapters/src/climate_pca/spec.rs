//! The spec of a `climate_pca` job.

use super::fields::describe;
use crate::faults::Faults;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum number of members. Every plan and payload lists them all.
pub const MEMBERS_MAX: usize = 512;
/// Maximum number of modes. The result document lists them all.
pub const MODES_MAX: u64 = 256;
/// Maximum length of a variable name.
pub const NAME_BYTES_MAX: usize = 255;

/// File format of the members.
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

/// Which values count as missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mask {
    Nan,
    /// Fill values, in addition to NaN.
    Fill,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Output {
    Eigenvalues,
    Eofs,
    Pcs,
    Reconstruction,
}

/// A validated spec. Field order defines the canonical JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Spec {
    pub members: Vec<Digest>,
    pub layout: Layout,
    /// The NetCDF variable, or `None` for `.npy` files.
    pub var: Option<String>,
    /// `None` if `weights` is `None`.
    pub lat: Option<Latitude>,
    pub weights: Weights,
    pub center: Center,
    pub ddof: u64,
    pub modes: u64,
    pub mask: Mask,
    /// Sorted.
    pub outputs: Vec<Output>,
    /// Whether a time-varying mask and ignored attributes are errors instead of warnings.
    pub strict: bool,
}

impl Spec {
    pub fn wants(&self, output: Output) -> bool {
        self.outputs.contains(&output)
    }

    /// Whether any output needs the projection stage.
    pub fn projects(&self) -> bool {
        self.outputs.iter().any(|output| *output != Output::Eigenvalues)
    }

    /// Number of means subtracted: one, or one per member.
    pub fn means(&self) -> u64 {
        if self.center == Center::Member { self.members.len() as u64 } else { 1 }
    }

    /// Returns the covariance divisor, or `None` if it is not positive.
    pub fn divisor(&self, samples: u64) -> Option<u64> {
        samples.checked_sub(self.ddof.checked_mul(self.means())?).filter(|divisor| *divisor > 0)
    }

    /// Returns the input blobs, sorted and deduplicated.
    pub fn inputs(&self) -> Vec<Digest> {
        let mut inputs = self.members.clone();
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
        let npy = spec.layout == Layout::Npy;
        spec.var = spec.var.filter(|_| !npy);
        spec.lat = spec.lat.filter(|_| spec.weights != Weights::None);
        match &spec.var {
            None if !npy => faults.missing("/spec/var", "\"sst\""),
            Some(name) if !(1..=NAME_BYTES_MAX).contains(&name.len()) => {
                let detail = format!("the variable name must be 1 to {NAME_BYTES_MAX} bytes long, got {}", name.len());
                faults.add("/spec/var", "out-of-range", detail, "use a variable name listed by `ncdump -h`");
            }
            _ => {}
        }
        match spec.lat {
            None if spec.weights != Weights::None => {
                faults.missing("/spec/lat", if npy { "\"blake3:…\"" } else { "\"from_file\"" });
            }
            Some(Latitude::FromFile) if npy => {
                let detail = "`.npy` files have no coordinates";
                faults.add("/spec/lat", "not-applicable", detail, "set `lat` to a `.npy` blob of latitudes in degrees");
            }
            _ => {}
        }
        if npy && spec.mask == Mask::Fill {
            let detail = "`.npy` files have no fill value";
            faults.add("/spec/mask", "not-applicable", detail, "set `mask` to `nan`");
        }
        for (i, output) in spec.outputs.iter().enumerate() {
            if spec.outputs[..i].contains(output) {
                faults.add(
                    format!("/spec/outputs/{i}"),
                    "duplicate",
                    "this output is listed twice",
                    "remove the duplicate",
                );
            }
        }
        spec.outputs.sort_unstable();
        Some(spec)
    }
}
