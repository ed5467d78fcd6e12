//! Grid coordinates for plotting EOF maps.
//!
//! They are stored in the last stage's plan, because the readable copy of a NetCDF-4 member is deleted with the job's
//! intermediate blobs.

use super::ensemble::Ensemble;
use super::inputs::{Inputs, latitudes_in, longitudes_in};
use super::spec::Spec;
use alloc::vec::Vec;
use forge_projections::adapter::Blobs;
use serde::{Deserialize, Serialize};

/// Maximum number of coordinates stored per axis, which is enough for any map.
pub const CELLS_MAX: usize = 360;

/// The shape of a sample and, if known, its coordinates.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Grid {
    pub shape: Vec<u64>,
    pub latitudes: Option<Coordinates>,
    pub longitudes: Option<Coordinates>,
}

/// Grid cell centers along one axis.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Coordinates {
    pub axis: usize,
    /// Subsampling stride: `degrees` covers cells 0, `step`, 2 × `step`, and so on.
    pub step: usize,
    /// Degrees north or east.
    pub degrees: Vec<f32>,
}

impl Coordinates {
    /// Subsamples an axis, or returns `None` if a coordinate is not finite.
    pub fn new(axis: usize, all: &[f64]) -> Option<Coordinates> {
        let step = all.len().div_ceil(CELLS_MAX).max(1);
        let degrees: Vec<f32> = all.iter().step_by(step).map(|degrees| *degrees as f32).collect();
        degrees.iter().all(|degrees| degrees.is_finite()).then_some(Coordinates { axis, step, degrees })
    }
}

impl Grid {
    /// Reads the first member's coordinates. Unreadable ones are omitted, since they only affect plots.
    pub fn read(spec: &Spec, ensemble: &Ensemble, blobs: &dyn Blobs) -> Grid {
        let first = &ensemble.members[0].blob;
        let of_weights = Inputs::read(spec, &ensemble.blobs_in_order(), blobs).ok().and_then(|inputs| inputs.latitudes);
        let latitudes = of_weights.or_else(|| latitudes_in(blobs, first, spec.var.as_ref()?));
        let longitudes = spec.var.as_ref().and_then(|variable| longitudes_in(blobs, first, variable));
        Grid {
            shape: ensemble.space.clone(),
            latitudes: latitudes.and_then(|found| Coordinates::new(found.axis, &found.values)),
            longitudes: longitudes.and_then(|(axis, values)| Coordinates::new(axis, &values)),
        }
    }
}
