//! Computes the result document and writes the event loss table as CSV.

use super::curves::{Annual, Exceedance, Interval};
use super::elt::{self, ROW_BYTES, Row, floats};
use super::ensemble::Ensemble;
use super::exports::{self, Export};
use super::formats::{Events, Parsed, YEAR_BYTES};
use super::groups;
use super::memory;
use super::plan::records;
use super::result::{CatModelResult, Loss, Losses, TailLoss};
use super::spec::Spec;
use super::texts::END;
use crate::exact_sum::total_of_products;
use crate::shard_results::ShardResults;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, FinishedStage};
use forge_spec::results::format::{counted, percent};
use forge_spec::results::{Document, Float};

/// If the tracks span at least this many years, a much larger `years` in the spec produces a warning.
const SPAN_YEARS_MIN: f64 = 10.0;

/// The result has a warning if fewer perturbed storms than this cause a loss, because the standard errors are then
/// unreliable.
const PERTURBED_LOSSES_RELIABLE_MIN: u64 = 20;
/// The warning that perturbed storms keep their intensity over land. The model has no coastline, so it cannot tell
/// which storms are affected, and warns whenever any perturbed storm causes a loss.
const NO_DECAY: &str = "perturbed storms do not weaken over land: they keep the original's intensity wherever they go, \
                        which can overstate inland losses; a catalogue such as STORM with `members=0` includes the decay";

/// The loss of each event and of each simulated year, in order. The losses are either all gross (after deductibles and
/// limits) or all ground-up (before them).
struct Perspective {
    events: Vec<f64>,
    years: Vec<f64>,
}

/// Returns the serialized result document. Reads each result once.
///
/// # Errors
/// A blob cannot be read or written.
pub fn document(
    given_spec: &Spec,
    stage: &Events,
    events: &FinishedStage<'_>,
    years: Option<&FinishedStage<'_>>,
    blobs: &dyn Blobs,
) -> Result<Vec<u8>, Fault> {
    let parsed = &stage.parsed;
    let cells = stage.shards.cells;
    memory::reserve_document(given_spec, cells, parsed, blobs)?;
    let spec = &given_spec.with_span(parsed.span());
    let empty_perspective = || Perspective {
        events: Vec::with_capacity(cells as usize),
        years: Vec::with_capacity(spec.years_simulated.unwrap_or(0) as usize),
    };
    // One perspective for gross losses, and one for ground-up losses if the exposure has policy terms.
    let mut perspectives = Vec::from([empty_perspective()]);
    if parsed.exposure.steps > 0 {
        perspectives.push(empty_perspective());
    }

    // The events' losses are collected while the event loss table is being written.
    let results = ShardResults::of(events);
    let mut wind_max = 0.0f64;
    let mut perturbed_losses = 0;
    let lines = records::<ROW_BYTES>(&results, blobs).map(|piece| {
        let piece = piece?;
        let mut text = String::new();
        // Validation has ensured that the rows are sorted by track, so the first and the last row give the range of
        // storm IDs to read.
        let [first, last] = [0, piece.len() - 1].map(|at| Row::decode(&piece[at]).track);
        let ids = elt::storm_ids(blobs, &parsed.tracks, first..last + 1)?;
        for row in piece.iter().map(Row::decode) {
            for (perspective, loss) in perspectives.iter_mut().zip([row.loss, row.ground_up]) {
                perspective.events.push(loss);
            }
            wind_max = wind_max.max(row.max_wind);
            perturbed_losses += u64::from(row.member > 0 && row.ground_up > 0.0);
            row.csv(spec.cell_rate(row.track as usize), &ids[(row.track - first) as usize], &mut text);
        }
        Ok(text.into_bytes())
    });
    let elt = blobs.put(&mut core::iter::once(Ok(elt::HEADER.into())).chain(lines))?.into();
    for piece in records::<YEAR_BYTES>(&years.map(ShardResults::of).unwrap_or_default(), blobs) {
        for year in piece? {
            for (perspective, loss) in perspectives.iter_mut().zip(floats::<2>(&year)) {
                perspective.years.push(loss);
            }
        }
    }

    let mut statistics = perspectives.into_iter().map(|perspective| losses(spec, perspective, blobs));
    let (gross, rate_of_largest) = statistics.next().expect("there are always gross losses")?;
    let ground_up = statistics.next().transpose()?;
    let mut warnings = Vec::new();
    if let Some(texts) = parsed.warnings {
        warnings.extend(texts.read(blobs)?.split_terminator(END).map(String::from));
    }
    warnings.extend(record_warning(given_spec, parsed));
    if rate_of_largest.is_none() {
        warnings.push(why_zero(spec, wind_max, ground_up.as_ref().is_some_and(|(_, largest)| largest.is_some())));
    }
    if perturbed_losses > 0 {
        warnings.push(NO_DECAY.into());
    }
    if spec.members > 0 && rate_of_largest.is_some() && perturbed_losses < PERTURBED_LOSSES_RELIABLE_MIN {
        warnings.push(format!(
            "with a loss from only {}, the standard errors can be far too small; use more `members`",
            counted(perturbed_losses, "perturbed storm")
        ));
    }
    warnings.extend(range_warnings(spec, &gross, rate_of_largest));
    let total_value = Float(parsed.exposure.total_value);
    let ground_up = ground_up.map(|(losses, _)| losses);
    let mut result = CatModelResult {
        cells,
        total_value,
        years: spec.years,
        elt,
        gross,
        ground_up,
        groups: None,
        group_count: None,
        largest_groups: None,
        ylt: None,
        group_elt: None,
        warnings,
    };
    if let (Some(grouping), Some(labels)) = (&stage.grouping, parsed.labels) {
        groups::add_to_result(&mut result, spec, grouping, labels, &results, blobs)?;
        if spec.export.contains(&Export::GroupElt) {
            result.group_elt = Some(exports::group_table(spec, stage, labels, &results, blobs)?);
        }
    }
    if let Some(years) = years.filter(|_| spec.export.contains(&Export::Ylt)) {
        result.ylt = Some(exports::year_table(&results, &ShardResults::of(years), cells, blobs)?);
    }
    Ok(result.encode())
}

/// Returns the statistics of either the gross or the ground-up losses, and the rate of the largest event if any has a
/// loss.
fn losses(
    spec: &Spec,
    Perspective { events, years }: Perspective,
    blobs: &dyn Blobs,
) -> Result<(Losses, Option<f64>), Fault> {
    let ensemble = &Ensemble { spec, losses: &events };
    let curve = Exceedance::new(ensemble.events());
    let annual = spec.years_simulated.map(|_| Annual::new(years));
    let mut losses = Losses {
        aal: Float(total_of_products(ensemble.events())),
        aal_stderr: Float(if spec.members == 0 { f64::NAN } else { ensemble.standard_error(|loss| loss) }),
        oep: Vec::new(),
        frequency: Vec::new(),
        aep: Vec::new(),
        tvar: Vec::new(),
    };
    for &return_period in &spec.return_periods {
        blobs.ensure_wanted()?;
        let point = |Interval { loss, low, high }| Loss {
            return_period,
            loss: Float(loss),
            low: Some(Float(low)),
            high: Some(Float(high)),
        };
        let probability = 1.0 / return_period;
        let oep = curve.interval(curve.occurrence(return_period), -core_math::log1p(-probability), ensemble);
        losses.oep.push(point(oep));
        losses.frequency.push(point(curve.interval(curve.frequency(return_period), probability, ensemble)));
        let Some(annual) = &annual else { continue };
        let mut aep = annual.loss(return_period, curve.event_rate(oep.loss), ensemble);
        let (loss, mut stderr) = annual.tail(return_period, ensemble);
        // Without an upper bound for the OEP, there are too few storms, and simulating more years cannot make
        // up for the missing events. The OEP's lower bound still holds for the AEP, because a year's total is at least
        // its largest event.
        if oep.high.is_infinite() {
            aep.low = aep.low.min(oep.low);
            aep.high = f64::INFINITY;
            stderr = f64::NAN;
        }
        losses.aep.push(point(aep));
        losses.tvar.push(TailLoss { return_period, loss: Float(loss), stderr: Float(stderr) });
    }
    Ok((losses, curve.rate_of_largest()))
}

/// Returns a warning if the length of the historical record had to be inferred, or if the spec's `years` disagrees with
/// the track file.
fn record_warning(spec: &Spec, parsed: &Parsed) -> Option<String> {
    let spanned = |span: f64| format!("the tracks span {}", counted(span as u64, "year"));
    match (spec.years, parsed.span()) {
        _ if spec.rates.is_some() => None,
        (None, None) => Some("the tracks have no dates, so each is assumed to occur once a year; set `years`".into()),
        (None, Some(span)) => {
            Some(format!("{}, which is taken as the length of the record; else set `years`", spanned(span)))
        }
        // Warn only about a clear mismatch. `years` may be one less than the span, because seasons straddle calendar
        // years, and 10% more, because the first and last years of a record may have no storm.
        (Some(years), Some(span)) if years < span - 1.0 || (span >= SPAN_YEARS_MIN && years > 1.1 * span) => {
            Some(format!("`years` is {years}, but {}; all rates are proportional to 1/`years`", spanned(span)))
        }
        _ => None,
    }
}

/// Returns the warning that explains why no event has a gross loss.
fn why_zero(spec: &Spec, wind_max: f64, has_damage: bool) -> String {
    if has_damage {
        "all gross losses are zero because of the policy terms; see `ground_up`".into()
    } else if wind_max > 0.0 {
        format!("all losses are zero: the strongest wind at any location is {wind_max:.1} m/s, which does no damage")
    } else {
        format!("all losses are zero: no storm brings winds of {} m/s to any location", spec.wind_threshold)
    }
}

/// Returns warnings if the wind threshold cuts off part of the vulnerability curve, or if there are too few events or
/// simulated years for the requested return periods.
fn range_warnings(spec: &Spec, gross: &Losses, rate_of_largest: Option<f64>) -> Vec<String> {
    let mut warnings = Vec::new();
    let ignored_damage = spec.ratio_max(spec.wind_threshold);
    if spec.wind_threshold > 0.0 && ignored_damage > 0.0 {
        warnings.push(format!(
            "winds below {} m/s are ignored although they damage up to {}; set `wind_threshold=0` to include them",
            spec.wind_threshold,
            percent(ignored_damage)
        ));
    }
    if let Some(rate) = rate_of_largest
        && let Some(period) = spec.return_periods.iter().find(|period| rate > 1.0 / **period)
    {
        warnings.push(format!(
            "the event set is too short for return periods of {period} years or more, where the curves are limited by \
             its largest event; use a longer catalogue or more `members`"
        ));
    }
    if let Some(Loss { return_period, .. }) = gross.oep.iter().find(|point| point.is_unbounded()) {
        let fix = if spec.members == 0 { "use a longer catalogue" } else { "use more `members`" };
        warnings.push(format!(
            "at return periods of {return_period} years or more, there are too few events for an upper confidence \
             bound; {fix}"
        ));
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
