//! Computes the result document and writes the event loss table as CSV.

use super::curves::{Annual, Exceedance};
use super::elt;
use super::formats::{Events, ShardResult, YEAR_BYTES, decode};
use super::plan::elt_part;
use super::result::{AggregateLoss, CatModelResult, Loss, TailLoss};
use super::spec::Spec;
use super::tracks::Notes;
use super::{memory, tracks, wind};
use crate::exact_sum::{total, total_of_products};
use crate::results::format::counted;
use crate::results::{Document, Float};
use crate::shard_results::ShardResults;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault, FinishedStage};

/// Returns the serialized result document.
///
/// # Errors
/// A blob cannot be read or written.
pub fn document(
    spec: &Spec,
    stage: &Events,
    events: &FinishedStage<'_>,
    years: Option<&FinishedStage<'_>>,
    blobs: &dyn Blobs,
) -> Result<Vec<u8>, Fault> {
    let year_count = spec.years_simulated.unwrap_or(0);
    memory::reserve_document(stage.shards, year_count, blobs)?;
    let table = Table::read(spec, stage.shards.cells, &ShardResults::of(events), blobs)?;
    let annual = years.map(|years| read_years(year_count, &ShardResults::of(years), blobs)).transpose()?;
    let rate = |cell: usize| spec.cell_rate((cell as u64 / spec.cells_per_track()) as usize);
    let pairs = table.losses.iter().enumerate().map(|(cell, loss)| (*loss, rate(cell)));
    let curve = Exceedance::new(pairs.clone());
    let periods = || spec.return_periods.iter().copied();
    let losses = |loss: fn(&Exceedance, f64) -> f64| {
        periods().map(|return_period| Loss { return_period, loss: Float(loss(&curve, return_period)) }).collect()
    };
    let simulated = || annual.iter().flat_map(|annual| periods().map(move |period| (annual, period)));
    let aep = simulated().map(|(annual, return_period)| {
        let (loss, low, high) = annual.loss(return_period);
        AggregateLoss { return_period, loss: Float(loss), low: Float(low), high: Float(high) }
    });
    let tvar = simulated().map(|(annual, return_period)| {
        let (loss, stderr) = annual.tail(return_period);
        TailLoss { return_period, loss: Float(loss), stderr: Float(stderr) }
    });
    let result = CatModelResult {
        cells: table.losses.len() as u64,
        total_value: Float(stage.total_value),
        aal: Float(total_of_products(pairs)),
        aal_stderr: Float(standard_error(spec, &table.losses)),
        elt: table.csv.into(),
        oep: losses(Exceedance::occurrence),
        frequency: losses(Exceedance::frequency),
        aep: aep.collect(),
        tvar: tvar.collect(),
        warnings: [stage.warnings.clone(), warnings(spec, stage.notes, &curve)].concat(),
    };
    Ok(result.encode())
}

struct Table {
    /// The loss of each cell.
    losses: Vec<f64>,
    csv: (Digest, u64),
}

impl Table {
    fn read(spec: &Spec, cells: u64, parts: &ShardResults, blobs: &dyn Blobs) -> Result<Table, Fault> {
        let mut losses = Vec::with_capacity(cells as usize);
        let mut texts = parts.parts().map(|part| {
            let mut text = String::new();
            for row in elt_part(part, blobs)? {
                losses.push(row.loss);
                row.csv(&mut text);
            }
            Ok(text.into_bytes())
        });
        let header = core::iter::once(Ok(elt::HEADER.into()));
        let csv = blobs.put(&mut header.chain(&mut texts))?;
        drop(texts);
        assert!((losses.len() as u64).is_multiple_of(spec.cells_per_track()), "the table has one row per cell");
        Ok(Table { losses, csv })
    }
}

fn read_years(count: u64, parts: &ShardResults, blobs: &dyn Blobs) -> Result<Annual, Fault> {
    let mut years = Vec::with_capacity(count as usize);
    for part in parts.parts() {
        let part: ShardResult = decode(part).expect("folded results were validated");
        let bytes = blobs.whole(&part.blob, part.cells * YEAR_BYTES as u64)?;
        years.extend(bytes.as_chunks::<YEAR_BYTES>().0.iter().map(|year| f64::from_le_bytes(*year)));
    }
    Ok(Annual::new(years))
}

/// Standard error of the AAL, `√Σ λ² s² / n`, treating the cells of a track as random draws. NaN with one cell per track.
fn standard_error(spec: &Spec, losses: &[f64]) -> f64 {
    let n = spec.cells_per_track() as usize;
    if n < 2 {
        return f64::NAN;
    }
    let squares = losses.chunks(n).enumerate().map(|(track, losses)| {
        let mean = total(losses.iter().copied()) / n as f64;
        let variance = total(losses.iter().map(|loss| (loss - mean) * (loss - mean))) / (n as f64 - 1.0);
        let lambda = spec.cell_rate(track) * n as f64;
        lambda * lambda * variance / n as f64
    });
    libm::sqrt(total(squares))
}

fn warnings(spec: &Spec, notes: Notes, curve: &Exceedance) -> Vec<String> {
    let counts = [
        (notes.capped, "track point", "with central pressure above ambient: pressure deficit set to 0".into()),
        (notes.single, "track", "with a single point: no wind computed".into()),
        (notes.gaps, "track segment", format!("longer than {} hours", tracks::GAP_H)),
    ];
    let counts = counts.into_iter().filter(|(count, ..)| *count > 0);
    let mut warnings: Vec<String> =
        counts.map(|(count, noun, problem)| format!("{} {problem}", counted(count.into(), noun))).collect();
    match curve.rate_of_largest() {
        None => warnings.push(format!("all losses are zero; is the exposure within {} km of a track?", wind::REACH_KM)),
        Some(rate) => warnings.extend(spec.return_periods.iter().find(|period| rate > 1.0 / **period).map(|period| {
            format!("at return periods of {period} years or more, `oep` and `frequency` equal the largest event loss")
        })),
    }
    if let Some(years) = spec.years_simulated
        && let Some(period) = spec.return_periods.iter().find(|period| **period > years as f64 / 10.0)
    {
        warnings.push(format!(
            "at return periods of {period} years or more, `aep` and `tvar` are based on fewer than 10 of {years} \
             simulated years"
        ));
    }
    warnings
}
