//! The reduction: fixes the signs of the modes, writes the output arrays and the result document.

use super::blob_reader::{HubBlobs, bytes_of, doubles};
use super::convert;
use super::eigen::EigenPairs;
use super::ensemble::Ensemble;
use super::gram::{Basis, gap_points, valid_points};
use super::inputs::Inputs;
use super::mean::first_gap;
use super::plan::{pairs, results};
use super::project::series;
use super::spec::{MODES_MAX, Output, Spec};
use super::stage::{PlanBody, ShardResult, Stage};
use crate::canonical::parse_checked;
use crate::json::{FLOAT_OBJECT_BYTES_MAX, float_object, list, write};
use crate::npy::{Dtype, Header};
use crate::warnings::write_warnings;
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, JobProgress};

/// Magnitudes are rounded to this many bits before the largest is chosen, so that a near tie does not change a sign.
const SIGN_BITS: u32 = 40;
/// Rows of a series written at once.
const ROWS: u64 = 4096;

/// Longest result document. Units: bytes.
pub fn bytes_max(spec: &Spec) -> u64 {
    const REFERENCE_BYTES_MAX: u64 = 120;
    const PAIR_BYTES_MAX: u64 = 10;
    assert!(spec.modes <= MODES_MAX, "a spec without faults has few modes");
    let members = if spec.wants(Output::Reconstruction) { spec.members.len() as u64 } else { 0 };
    const WARNINGS_BYTES_MAX: u64 = 1536;
    512 + WARNINGS_BYTES_MAX
        + spec.modes * (3 * (FLOAT_OBJECT_BYTES_MAX + 1) + PAIR_BYTES_MAX)
        + (2 + members) * REFERENCE_BYTES_MAX
}

/// Writes the result document. It depends only on spec and inputs, not on the run.
///
/// # Errors
/// A blob cannot be read or stored, or the members have too few modes.
pub fn document(past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<String, Fault> {
    let spec: Spec = parse_checked(past.spec);
    let (_, stages) = convert::split_conversion(past);
    let (body, pairs, _) = pairs(&stages[2], blobs)?;
    let Stage::Eigen { centering, basis, trace, .. } = body.stage else {
        unreachable!("the third stage is the eigenvectors");
    };
    let ensemble = &body.ensemble;
    let (n, p, valid) =
        (ensemble.samples(), ensemble.points(), valid_points(&mut HubBlobs(blobs), &centering, ensemble)?);
    let divisor = spec.divisor(n).expect("the inputs were checked") as f64;
    let values: Vec<f64> = pairs.values.iter().map(|value| value / divisor).collect();
    let total = trace / divisor;
    let spread = libm::sqrt(2.0 / n as f64);
    let north: Vec<f64> = values.iter().map(|value| value * spread).collect();
    let mut out = String::with_capacity(1024);
    write(&mut out, format_args!(r#"{{"kind":"climate_pca","format":1,"n":{n},"p":{p},"p_valid":{}"#, valid.len()));
    out.push_str(",\"eigenvalues\":");
    list(&mut out, &values, float_object);
    out.push_str(",\"variance_fraction\":");
    list(&mut out, &values, |out, value| float_object(out, value / total));
    out.push_str(",\"north_error\":");
    list(&mut out, &north, float_object);
    out.push_str(",\"total_variance\":");
    float_object(&mut out, total);
    // By North's rule, neighbouring eigenvalues closer than their sampling error cannot be separated.
    let close: Vec<usize> = (1..values.len()).filter(|k| values[k - 1] - values[*k] < north[k - 1]).collect();
    out.push_str(",\"degenerate\":");
    list(&mut out, &close, |out, k| write(out, format_args!("[{},{}]", k, k + 1)));
    let arrays = match stages.get(3) {
        None => None,
        Some(done) => {
            let body = PlanBody::decode(done.plan);
            let results = results(done);
            let signs = vec![1.0; pairs.values.len()];
            let mut arrays = OutputArrays { body, results, basis, pairs, valid, blobs, signs };
            arrays.find_signs()?;
            Some(arrays)
        }
    };
    let wanted = |on: bool| arrays.as_ref().filter(|_| on);
    out.push_str(",\"eofs\":");
    write_reference(&mut out, wanted(spec.wants(Output::Eofs)).map(OutputArrays::eofs).transpose()?);
    out.push_str(",\"pcs\":");
    write_reference(&mut out, wanted(spec.wants(Output::Pcs)).map(OutputArrays::pcs).transpose()?);
    out.push_str(",\"reconstruction\":");
    match wanted(spec.wants(Output::Reconstruction)) {
        None => out.push_str("null"),
        Some(arrays) => {
            let members =
                (0..ensemble.members.len()).map(|i| arrays.reconstruction(i)).collect::<Result<Vec<_>, _>>()?;
            list(&mut out, &members, |out, reference| write_reference(out, Some(reference)));
        }
    }
    write_warnings(&mut out, &warnings(&spec, ensemble, &centering, blobs)?);
    out.push('}');
    Ok(out)
}

/// Points that were left out, and attributes that were ignored.
fn warnings(spec: &Spec, ensemble: &Ensemble, centering: &Digest, blobs: &dyn Blobs) -> Result<Vec<String>, Fault> {
    let read = Inputs::read(spec, &ensemble.blobs_in_order(), blobs);
    let mut warnings = read.map(|inputs| inputs.warnings).unwrap_or_default();
    let gaps = gap_points(&mut HubBlobs(blobs), centering, ensemble)?;
    if let Some(first) = gaps.first() {
        let place = first_gap(&mut HubBlobs(blobs), ensemble, *first)?.position(ensemble);
        let count = gaps.len();
        warnings.push(format!("{count} points missing in some samples: left out (the first in {place})"));
    }
    Ok(warnings)
}

fn write_reference(out: &mut String, reference: Option<(Digest, u64)>) {
    match reference {
        None => out.push_str("null"),
        Some((digest, bytes)) => write(out, format_args!(r#"{{"digest":"{digest}","bytes":{bytes}}}"#)),
    }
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
    valid: Vec<u64>,
    blobs: &'a dyn Blobs,
    /// ±1 for each mode: makes the largest entry of its pattern positive.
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
            let mut look = |values: &[f64]| {
                for value in values.iter().filter(|v| !v.is_nan()) {
                    // On a tie the first entry wins.
                    if magnitude(*value) > largest.0 {
                        largest = (magnitude(*value), if *value < 0.0 { -1.0 } else { 1.0 });
                    }
                }
            };
            match self.basis {
                Basis::Points => look(&self.pairs.vectors[mode]),
                Basis::Samples => {
                    for shard in 0..self.results.len() {
                        look(&self.pattern(mode, shard)?);
                    }
                }
            }
            self.signs[mode] = largest.1;
        }
        Ok(())
    }

    /// A pattern at the points of a shard, without its sign. Only for [`Basis::Samples`].
    fn pattern(&self, mode: usize, shard: usize) -> Result<Vec<f64>, Fault> {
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
                let parts = parts.map(|(mode, shard)| Ok(signed(mode, self.pattern(mode, shard)?)));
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
