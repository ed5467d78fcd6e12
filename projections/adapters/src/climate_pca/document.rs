//! The reduction: fixes the signs of the modes, writes the output arrays and the result document.

use super::blob_reader::{HubBlobs, bytes_of, doubles};
use super::convert;
use super::eigen::EigenPairs;
use super::ensemble::Ensemble;
use super::gram::{Basis, MaskSummary, mask_summary, valid_points};
use super::inputs::Inputs;
use super::mean::first_gap;
use super::memory;
use super::plan::{pairs, results};
use super::project::series;
use super::result::ClimatePcaResult;
use super::spec::{Output, Spec};
use super::stage::{PlanBody, ShardResult, Stage};
use crate::canonical::parse_checked;
use crate::npy::{Dtype, Header};
use crate::results::format::counted;
use crate::results::{Document, File, Float};
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, JobProgress};

/// Magnitudes are rounded to this many bits before the largest is chosen, so a near tie cannot flip a sign.
const SIGN_BITS: u32 = 40;
/// Rows of the principal components written at a time.
const ROWS: u64 = 4096;

/// Returns the serialized result document, which depends only on the spec and the inputs.
///
/// # Errors
/// A blob cannot be read or stored, or the members have too few modes.
pub fn document(past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
    let spec: Spec = parse_checked(past.spec);
    let (_, stages) = convert::split_conversion(past);
    if let Some(projection) = stages.get(3) {
        blobs.reserve(memory::document_bytes(&PlanBody::decode(projection.plan)), memory::MEMBERS)?;
    }
    let body = PlanBody::decode(stages[2].plan);
    let Stage::Eigen { centering, basis, trace, .. } = body.stage else {
        unreachable!("the third stage computes the eigenvectors");
    };
    let ensemble = &body.ensemble;
    let mask = mask_summary(&mut HubBlobs(blobs), &centering, ensemble)?;
    let warnings = warnings(&spec, ensemble, mask, blobs)?;
    let (_, pairs, _) = pairs(&stages[2], blobs)?;
    let (n, p, p_valid) = (ensemble.samples(), ensemble.points(), mask.valid);
    let divisor = spec.divisor(n).expect("the inputs were checked") as f64;
    let values: Vec<f64> = pairs.values.iter().map(|value| value / divisor).collect();
    let total = trace / divisor;
    let spread = libm::sqrt(2.0 / n as f64);
    let north: Vec<f64> = values.iter().map(|value| value * spread).collect();
    // North's rule of thumb: adjacent eigenvalues that differ by less than their sampling error are degenerate.
    let degenerate = (1..values.len()).filter(|k| values[k - 1] - values[*k] < north[k - 1]).map(|k| [k, k + 1]);

    let arrays = match stages.get(3) {
        None => None,
        Some(done) => {
            let body = PlanBody::decode(done.plan);
            let results = results(done);
            let signs = vec![1.0; pairs.values.len()];
            let valid = match basis {
                Basis::Points => valid_points(&mut HubBlobs(blobs), &centering, ensemble)?,
                Basis::Samples => Vec::new(),
            };
            let mut arrays = OutputArrays { body, results, basis, pairs, valid, blobs, signs };
            arrays.find_signs()?;
            Some(arrays)
        }
    };
    let wanted = |output| arrays.as_ref().filter(|_| spec.wants(output));
    let reconstruct = |arrays: &OutputArrays<'_>| {
        (0..ensemble.members.len())
            .map(|member| arrays.reconstruction(member).map(File::from))
            .collect::<Result<_, _>>()
    };
    let result = ClimatePcaResult {
        n,
        p,
        p_valid,
        eigenvalues: values.iter().copied().map(Float).collect(),
        variance_fraction: values.iter().map(|value| Float(value / total)).collect(),
        north_error: north.iter().copied().map(Float).collect(),
        total_variance: Float(total),
        degenerate: degenerate.collect(),
        eofs: wanted(Output::Eofs).map(OutputArrays::eofs).transpose()?.map(File::from),
        pcs: wanted(Output::Pcs).map(OutputArrays::pcs).transpose()?.map(File::from),
        reconstruction: wanted(Output::Reconstruction).map(reconstruct).transpose()?,
        warnings,
    };
    Ok(result.encode())
}

/// Reports excluded grid points and ignored attributes.
fn warnings(spec: &Spec, ensemble: &Ensemble, mask: MaskSummary, blobs: &dyn Blobs) -> Result<Vec<String>, Fault> {
    let read = Inputs::read(spec, &ensemble.blobs_in_order(), blobs);
    let mut warnings = read.map(|inputs| inputs.warnings).unwrap_or_default();
    if let Some(first) = mask.first_gap {
        let place = first_gap(&mut HubBlobs(blobs), ensemble, first)?.position(ensemble);
        let points = counted(mask.gaps, "grid point");
        warnings.push(format!("{points} with missing values in some samples: excluded (first in {place})"));
    }
    Ok(warnings)
}

/// Magnitude for comparison, rounded to [`SIGN_BITS`].
fn magnitude(value: f64) -> u64 {
    let dropped = 53 - SIGN_BITS;
    (value.abs().to_bits() + (1 << (dropped - 1))) >> dropped
}

/// Output arrays, computed from the results of the last stage.
struct OutputArrays<'a> {
    body: PlanBody,
    results: Vec<ShardResult>,
    basis: Basis,
    pairs: EigenPairs,
    /// The unmasked grid points. Only for [`Basis::Points`].
    valid: Vec<u64>,
    blobs: &'a dyn Blobs,
    /// ±1 for each mode, chosen so that the largest entry of its EOF is positive.
    signs: Vec<f64>,
}

impl OutputArrays<'_> {
    fn ensemble(&self) -> &Ensemble {
        &self.body.ensemble
    }

    fn run_len(&self, shard: usize) -> u64 {
        let run = self.body.run(shard as ShardIndex);
        run.end - run.start
    }

    /// Determines the sign of each mode.
    fn find_signs(&mut self) -> Result<(), Fault> {
        for mode in 0..self.signs.len() {
            let mut largest = (0, 1.0);
            let mut scan = |values: &[f64]| {
                for value in values.iter().filter(|v| !v.is_nan()) {
                    // On a tie the first entry wins.
                    if magnitude(*value) > largest.0 {
                        largest = (magnitude(*value), if *value < 0.0 { -1.0 } else { 1.0 });
                    }
                }
            };
            match self.basis {
                Basis::Points => scan(&self.pairs.vectors[mode]),
                Basis::Samples => {
                    for shard in 0..self.results.len() {
                        scan(&self.eof(mode, shard)?);
                    }
                }
            }
            self.signs[mode] = largest.1;
        }
        Ok(())
    }

    /// An EOF at a shard's points, before its sign is applied. Only for [`Basis::Samples`].
    fn eof(&self, mode: usize, shard: usize) -> Result<Vec<f64>, Fault> {
        let count = self.run_len(shard);
        doubles(&mut HubBlobs(self.blobs), &self.results[shard].blob, mode as u64 * count, count)
    }

    /// Shape: (modes, space…); NaN where masked.
    fn eofs(&self) -> Result<(Digest, u64), Fault> {
        let modes = self.signs.len();
        let shape: Vec<u64> = [&[modes as u64], &self.ensemble().space[..]].concat();
        let header = Header::c_order(Dtype::F64, &shape);
        let signed = |mode: usize, values: Vec<f64>| {
            bytes_of(&values.into_iter().map(|v| v * self.signs[mode]).collect::<Vec<_>>())
        };
        match self.basis {
            Basis::Samples => {
                let parts = (0..modes).flat_map(|mode| (0..self.results.len()).map(move |shard| (mode, shard)));
                let parts = parts.map(|(mode, shard)| Ok(signed(mode, self.eof(mode, shard)?)));
                header.store(parts, self.blobs)
            }
            Basis::Points => {
                let parts = (0..modes).map(|mode| {
                    let mut all = vec![f64::NAN; self.ensemble().points() as usize];
                    for (point, value) in self.valid.iter().zip(&self.pairs.vectors[mode]) {
                        all[*point as usize] = *value;
                    }
                    Ok(signed(mode, all))
                });
                header.store(parts, self.blobs)
            }
        }
    }

    /// Shape: (n, modes).
    fn pcs(&self) -> Result<(Digest, u64), Fault> {
        let (n, modes) = (self.ensemble().samples(), self.signs.len());
        let header = Header::c_order(Dtype::F64, &[n, modes as u64]);
        let signed = |values: Vec<f64>| {
            let signs = self.signs.iter().cycle();
            bytes_of(&values.into_iter().zip(signs).map(|(v, sign)| v * sign).collect::<Vec<_>>())
        };
        match self.basis {
            Basis::Samples => {
                let parts = (0..n).step_by(ROWS as usize).map(|start| {
                    let rows = start..n.min(start + ROWS);
                    let pairs = &self.pairs;
                    Ok(signed(rows.flat_map(|s| (0..modes).map(move |k| series(pairs, k, s))).collect()))
                });
                header.store(parts, self.blobs)
            }
            Basis::Points => {
                let parts = self.results.iter().enumerate().map(|(shard, result)| {
                    let length = self.run_len(shard) * modes as u64;
                    Ok(signed(doubles(&mut HubBlobs(self.blobs), &result.blob, 0, length)?))
                });
                header.store(parts, self.blobs)
            }
        }
    }

    /// Shape: (samples of the member, space…); NaN where masked. Signs cancel out.
    fn reconstruction(&self, member: usize) -> Result<(Digest, u64), Fault> {
        let ensemble = self.ensemble();
        let first: u64 = ensemble.members[..member].iter().map(|m| m.samples).sum();
        let count = ensemble.members[member].samples;
        let (modes, points) = (self.signs.len() as u64, ensemble.points());
        let shape: Vec<u64> = [&[count], &ensemble.space[..]].concat();
        let header = Header::c_order(Dtype::F64, &shape);
        let row =
            |blob: &Digest, at: u64, length: u64| Ok(bytes_of(&doubles(&mut HubBlobs(self.blobs), blob, at, length)?));
        match self.basis {
            Basis::Samples => {
                let parts = (first..first + count).flat_map(|s| (0..self.results.len()).map(move |shard| (s, shard)));
                let parts = parts.map(|(sample, shard)| {
                    let width = self.run_len(shard);
                    row(&self.results[shard].blob, (modes + sample) * width, width)
                });
                header.store(parts, self.blobs)
            }
            Basis::Points => {
                let block = self.run_len(0);
                let parts = (first..first + count).map(|sample| {
                    let (shard, place) = ((sample / block) as usize, sample % block);
                    row(&self.results[shard].blob, self.run_len(shard) * modes + place * points, points)
                });
                header.store(parts, self.blobs)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn magnitudes_that_differ_in_the_last_bits_are_equal() {
        let above = f64::from_bits(0.3f64.to_bits() + 3);
        assert_eq!(magnitude(0.3), magnitude(-above));
        assert!(magnitude(0.3) < magnitude(0.3 * (1.0 + 1e-11)));
        assert!(magnitude(0.0) < magnitude(1e-300));
    }
}
