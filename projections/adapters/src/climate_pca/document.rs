//! The last step of a `climate_pca` job: checks that the computed modes are usable, and writes the output files and the
//! result document.

use super::history::History;
use super::result::ClimatePcaResult;
use super::sampling::{Spectrum, north_factor};
use super::solution::Solution;
use super::spec::{Output, Spec};
use super::stage::Size;
use super::{audit, export, means, memory, modes};
use crate::npy::{Dtype, Header, bytes_of};
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, JobProgress};
use forge_spec::canonical::parse_checked;
use forge_spec::results::{Document, File, Float};

/// Returns the serialized result document, which depends only on the spec and the inputs.
///
/// # Errors
/// If a blob cannot be read or stored, if the modes fail their [`audit`], or see [`modes::check`].
pub fn document(past: &JobProgress<'_>, blobs: &dyn Blobs) -> Result<Vec<u8>, Fault> {
    let spec: Spec = parse_checked(past.spec);
    let history = History::of(past);
    let (matrix, solution) = history.solution();
    let size = matrix.size;
    let (inputs, mask_warning) = history.surveyed(&spec, &matrix, blobs)?;
    memory::reserve(blobs, inputs.memory_bytes + 24 * size.samples * size.modes)?;
    let catalog = &inputs.catalog;
    let solution = Solution::open(blobs, solution, &matrix)?;
    if !audit::passes(&matrix, catalog, &solution)? {
        return Err(Fault::wrong_output(history.computing_shards()));
    }
    let mut warnings = catalog.warnings.clone();
    warnings.extend(mask_warning);
    warnings.extend(modes::check(&spec, catalog, &solution)?);
    if spec.wants(Output::Netcdf) {
        warnings.extend(inputs.annotations.warnings());
    }
    // A mean is finite exactly at the points that are not masked, so the first group's means serve as the mask.
    let mask = means::read(&matrix, 0, 0..size.points, blobs)?;

    let mut result = ClimatePcaResult { warnings, ..statistics(&solution, size, catalog.divisor, &mask)? };

    let eofs = || {
        (0..solution.modes).map(|mode| {
            let masked = solution.eof(mode)?.into_iter().zip(&mask);
            Ok(catalog.in_output_order(masked.map(|(entry, mean)| if mean.is_finite() { entry } else { f64::NAN })))
        })
    };
    let mut pcs = vec![0.0; (size.samples * solution.modes) as usize];
    for mode in 0..solution.modes {
        let column = pcs[mode as usize..].iter_mut().step_by(solution.modes as usize);
        for (entry, value) in column.zip(solution.pc(mode)?) {
            *entry = value;
        }
    }
    if spec.wants(Output::Eofs) {
        let header = Header::c_order(Dtype::F64, &[vec![solution.modes], catalog.grid.shape()].concat());
        result.eofs = Some(header.store(eofs().map(|eof| eof.map(|eof| bytes_of(&eof))), blobs)?.into());
    }
    if spec.wants(Output::Pcs) {
        let header = Header::c_order(Dtype::F64, &[size.samples, solution.modes]);
        result.pcs = Some(header.store(core::iter::once(Ok(bytes_of(&pcs))), blobs)?.into());
    }
    if spec.wants(Output::Netcdf) {
        result.netcdf = Some(export::store(catalog, &inputs.annotations, &result, pcs, eofs(), blobs)?.into());
    }
    if spec.wants(Output::Reconstruction) {
        let files = history.last_results().into_iter().map(|digest| Ok(File { digest, bytes: blobs.bytes(&digest)? }));
        result.reconstruction = Some(files.collect::<Result<_, Fault>>()?);
    }
    Ok(result.encode())
}

/// Returns a result with the statistics of each mode, but no files or warnings. `mask` is finite at the valid points.
fn statistics(solution: &Solution<'_>, size: Size, divisor: u64, mask: &[f64]) -> Result<ClimatePcaResult, Fault> {
    let values_and_residuals =
        (0..solution.modes).map(|mode| solution.eigenvalue(mode)).collect::<Result<Vec<_>, _>>()?;
    let values: Vec<f64> = values_and_residuals.iter().map(|(value, _)| value / divisor as f64).collect();
    let total = solution.total()? / divisor as f64;
    let north_errors: Vec<f64> = values.iter().map(|value| value * north_factor(size.samples)).collect();
    // North's rule of thumb: adjacent eigenvalues that differ by less than their sampling error are degenerate. Modes
    // are numbered from 1, so the indices k − 1 and k are reported as k and k + 1.
    let degenerate = (1..values.len()).filter(|k| values[k - 1] - values[*k] < north_errors[k - 1]).map(|k| [k, k + 1]);
    let fractions: Vec<Float> = values.iter().map(|value| Float(value / total)).collect();
    let spectrum = Spectrum::new(size.samples, &fractions);
    let fraction_errors = (0..values.len()).map(|mode| Float(spectrum.fraction_error(mode..mode + 1)));
    Ok(ClimatePcaResult {
        n: size.samples,
        p: size.points,
        p_valid: mask.iter().filter(|mean| mean.is_finite()).count() as u64,
        eigenvalues: values.iter().copied().map(Float).collect(),
        variance_fraction: fractions,
        variance_fraction_error: Some(fraction_errors.collect()),
        explained_variance_error: Some(Float(spectrum.fraction_error(0..values.len()))),
        north_error: north_errors.iter().copied().map(Float).collect(),
        residual: values_and_residuals.iter().map(|(value, residual)| Float(residual / value)).collect(),
        total_variance: Float(total),
        total_variance_error: Some(Float(total * spectrum.total_error())),
        degenerate: degenerate.collect(),
        eofs: None,
        pcs: None,
        netcdf: None,
        reconstruction: None,
        warnings: Vec::new(),
    })
}
