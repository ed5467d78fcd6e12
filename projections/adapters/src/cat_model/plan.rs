//! Validates the input files and plans both stages.

use super::elt::ROW_BYTES;
use super::exposure::{self, Point};
use super::formats::{
    EVENT_BYTES, Events, Grid, Hazard, Payload, RATE_MAX, SHARD_CELLS_MAX, Stage, Years, decode, encode,
};
use super::rates::Rates;
use super::spec::Spec;
use super::tracks::{self, TRACK_NODES_MAX, Tracks};
use super::{elt, memory, wind};
use crate::exact_sum::total;
use crate::faults::{Faults, FileFault};
use crate::results::format::counted;
use crate::shard_results::ShardResults;
use crate::shard_size::{EqualShards, cells_per_shard};
use crate::warnings::Warnings;
use alloc::boxed::Box;
use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::{Digest, ShardIndex};
use forge_projections::adapter::{Blobs, Fault, FinishedStage, Plan, PlanHints, ShardCosts, SpecFault};

/// Maximum number of events per job.
pub const CELLS_MAX: u64 = 1 << 22;
/// Maximum number of shards per stage.
pub const SHARDS_MAX: u64 = 1 << 16;
/// Cost per node, per exposure point near a node, and per sampled event. Measured on one 2.8 GHz core.
const NODE_NS: u64 = 1000;
const POINT_NS: u64 = 10;
const DRAW_NS: u64 = 300;

/// The parsed inputs.
pub struct Inputs {
    pub tracks: Tracks,
    pub points: Vec<Point>,
    pub warnings: Warnings,
}

/// Parses the track and exposure files.
///
/// # Errors
/// Returns every error, each pointing at its spec field. With `strict`, warnings are errors too.
pub fn read(spec: &Spec, blobs: &dyn Blobs) -> Result<Inputs, Vec<SpecFault>> {
    memory::reserve_inputs(spec, blobs).map_err(|fault| alloc::vec![FileFault::from(fault).at("/spec")])?;
    let mut faults = Faults::default();
    let (mut track_warnings, mut exposure_warnings) = (Warnings::default(), Warnings::default());
    let tracks = tracks::read(blobs, &spec.tracks, spec.tracks_format, spec.wind, &mut track_warnings);
    let points = exposure::read(blobs, &spec.exposure, &mut exposure_warnings);
    for (pointer, fault) in [("/spec/tracks", tracks.as_ref().err()), ("/spec/exposure", points.as_ref().err())] {
        if let Some(fault) = fault {
            faults.add(pointer, fault.code, &*fault.detail, "fix the file and upload it again");
        }
    }
    for (pointer, warnings) in [("/spec/tracks", &track_warnings), ("/spec/exposure", &exposure_warnings)] {
        for fault in warnings.faults().filter(|_| spec.strict) {
            faults.add(pointer, fault.code, fault.detail, "fix the file, or turn off `strict`");
        }
    }
    if let Ok(tracks) = &tracks {
        check_tracks(spec, tracks, &mut faults);
    }
    let read = tracks.ok().zip(points.ok());
    track_warnings.append(exposure_warnings);
    faults.finish(read.map(|(tracks, points)| Inputs { tracks, points, warnings: track_warnings }))
}

fn check_tracks(spec: &Spec, tracks: &Tracks, faults: &mut Faults) {
    let count = tracks.len();
    if spec.strict && tracks.notes.capped > 0 {
        let detail = format!(
            "central pressure exceeds environmental pressure at {}",
            counted(tracks.notes.capped.into(), "track point")
        );
        faults.add("/spec/tracks", "out-of-range", detail, "fix the file, or turn off `strict`");
    }
    if (count as u64).saturating_mul(spec.cells_per_track()) > CELLS_MAX {
        let most = (CELLS_MAX / count as u64).saturating_sub(u64::from(spec.include_original));
        let detail = format!("{count} tracks with their members exceed the limit of {CELLS_MAX} events");
        faults.add("/spec/members", "out-of-range", detail, &format!("use at most {most} members"));
    }
    if let Some(Rates::Each(rates)) = &spec.rates
        && rates.len() != count
    {
        let detail = format!("got {} rates for {count} tracks", rates.len());
        faults.add("/spec/rates", "length-mismatch", detail, "provide one rate per track, in file order");
        return;
    }
    let n = spec.cells_per_track() as f64;
    let rate = total((0..count).map(|track| spec.cell_rate(track) * n));
    if spec.years_simulated.is_some() && rate > RATE_MAX {
        let pointer = if spec.years.is_some() { "/spec/years" } else { "/spec/rates" };
        let detail = format!("the total rate of {rate:?} events per year exceeds the simulation limit of {RATE_MAX}");
        faults.add(pointer, "out-of-range", detail, "lower the rates, increase `years`, or omit `years_simulated`");
    }
    if let Some(dt_h) = spec.dt_h {
        let hours = tracks.each().map(|nodes| nodes.iter().map(|n| n.dt_h).sum::<f64>()).fold(0.0, f64::max);
        if tracks::resampled_count(hours, dt_h) > TRACK_NODES_MAX as f64 {
            let detail =
                format!("resampling a {hours:?}-hour track would exceed the limit of {TRACK_NODES_MAX} track points");
            faults.add(
                "/spec/dt_h",
                "out-of-range",
                detail,
                &format!("use at least {:?}", hours / (TRACK_NODES_MAX as f64 - 1.0)),
            );
        }
    }
}

/// Plans the ELT stage.
///
/// # Errors
/// Fails if an input is invalid. [`read`] normally catches this at submission.
pub fn events(spec: &Spec, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let inputs = read(spec, blobs).map_err(|faults| {
        let first = faults.into_iter().next().expect("a rejection has at least one fault");
        Fault::new(first.code, format!("{}: {}", first.pointer, first.detail))
    })?;
    let Inputs { tracks, points, warnings } = inputs;
    let (tracks_digest, _) = blobs.put(&mut tracks.encode().map(Ok))?;
    let (points_digest, _) = blobs.put(&mut exposure::encode(&points).map(Ok))?;
    let grid = Grid::new(spec, tracks.len() as u32);
    let steps = match spec.dt_h {
        None => tracks.nodes().len() as u64,
        Some(dt_h) => (tracks.nodes().iter().map(|n| n.dt_h).sum::<f64>() / dt_h) as u64,
    };
    let nodes = steps / tracks.len() as u64 + 1;
    let stage = Events {
        shards: equal_shards(grid.cells(), event_ns(nodes, points.len() as u64), hints),
        grid,
        tracks: tracks_digest,
        points: points_digest,
        point_count: points.len() as u32,
        total_value: total(points.iter().map(|p| p.value)),
        nodes,
        wind_max: wind::bound(spec.wind, tracks.nodes()),
        notes: tracks.notes,
        warnings: warnings.texts(),
    };
    let (shards, body) = (stage.shards, encode(&Stage::Events(stage)));
    Ok(Plan { shard_count: shards.count(), body, last: spec.years_simulated.is_none() })
}

/// Plans the year simulation from the finished ELT.
///
/// # Errors
/// Fails if a blob cannot be read or written.
pub fn years(
    spec: &Spec,
    years: u64,
    done: &FinishedStage<'_>,
    hints: PlanHints,
    blobs: &dyn Blobs,
) -> Result<Plan, Fault> {
    memory::reserve_shard(stage(done.plan).shards().cells_per_shard, blobs)?;
    let (mut rate, mut loss_min, mut count) = (0.0, f64::INFINITY, 0);
    let parts = ShardResults::of(done);
    let mut parts = parts.parts().map(|part| {
        let mut bytes = Vec::new();
        for row in elt_part(part, blobs)? {
            rate += spec.cell_rate(row.track as usize);
            count += 1;
            if row.loss > 0.0 {
                loss_min = row.loss.min(loss_min);
            }
            bytes.extend_from_slice(&row.loss.to_le_bytes());
            bytes.extend_from_slice(&f64::to_le_bytes(rate));
        }
        Ok(bytes)
    });
    let (events, bytes) = blobs.put(&mut parts)?;
    drop(parts);
    assert_eq!(bytes, count * EVENT_BYTES as u64, "an event has a loss and a rate");
    let stage = Years {
        shards: equal_shards(years, year_ns(rate), hints),
        events,
        event_count: count,
        rate,
        loss_min: if loss_min.is_finite() { loss_min } else { 0.0 },
    };
    Ok(Plan { shard_count: stage.shards.count(), body: encode(&Stage::Years(stage)), last: true })
}

/// Reads the ELT rows of a first-stage result.
///
/// # Errors
/// Fails if the blob cannot be read.
pub fn elt_part(result: &[u8], blobs: &dyn Blobs) -> Result<Vec<elt::Row>, Fault> {
    let part: super::formats::ShardResult = decode(result).expect("folded results have been checked");
    Ok(elt::rows(&blobs.whole(&part.blob, part.cells * ROW_BYTES as u64)?))
}

fn event_ns(nodes: u64, points: u64) -> u64 {
    nodes.saturating_mul(points * POINT_NS + NODE_NS)
}

fn year_ns(rate: f64) -> u64 {
    DRAW_NS + (rate * DRAW_NS as f64) as u64
}

fn equal_shards(cells: u64, cell_ns: u64, hints: PlanHints) -> EqualShards {
    let wanted = cells_per_shard(cells, cell_ns, hints).min(SHARD_CELLS_MAX);
    EqualShards { cells, cells_per_shard: wanted.max(cells.div_ceil(SHARDS_MAX)) }
}

/// Decodes a plan body.
///
/// # Panics
/// Panics if the plan is malformed.
pub fn stage(body: &[u8]) -> Stage {
    decode(body).expect("a well-formed cat_model plan")
}

impl Stage {
    fn shards(&self) -> EqualShards {
        match self {
            Stage::Events(stage) => stage.shards,
            Stage::Years(stage) => stage.shards,
            Stage::Part { count, .. } => EqualShards { cells: *count, cells_per_shard: *count },
        }
    }

    /// Returns a shard's first cell and cell count, or `None` if there is no such shard.
    pub fn range(&self, shard: ShardIndex) -> Option<(u64, u64)> {
        match self {
            Stage::Part { first, count, .. } => (shard == 0).then_some((*first, *count)),
            whole => whole.shards().range(shard),
        }
    }

    /// Returns a plan for part of a shard. `cells` is relative to the shard's first cell.
    pub fn part(self, shard: ShardIndex, cells: Range<u64>) -> Stage {
        let (first, _) = self.range(shard).expect("shard index in range");
        Stage::Part { of: Box::new(self), first: first + cells.start, count: cells.end - cells.start }
    }

    /// Returns the full stage that this plan belongs to.
    pub fn whole(&self) -> &Stage {
        match self {
            Stage::Part { of, .. } => of,
            whole => whole,
        }
    }

    /// Builds the payload of a shard.
    pub fn payload(&self, spec: &Spec, shard: ShardIndex) -> Payload {
        let (first, count) = self.range(shard).expect("shard index in range");
        match self.whole() {
            Stage::Events(stage) => Payload::Events {
                hazard: Hazard {
                    wind: spec.wind,
                    threshold: spec.wind_threshold,
                    vulnerability: spec.vulnerability.clone(),
                    dt_h: spec.dt_h,
                    perturb: spec.perturb,
                    seed: spec.seed,
                    stream: spec.stream,
                },
                grid: stage.grid,
                tracks: stage.tracks,
                points: stage.points,
                point_count: stage.point_count,
                first,
                count,
            },
            Stage::Years(stage) => Payload::Years {
                events: stage.events,
                event_count: stage.event_count,
                seed: spec.seed,
                stream: spec.stream,
                first,
                count,
            },
            Stage::Part { .. } => panic!("partial plans do not nest"),
        }
    }

    /// Returns the blobs that shards read, sorted.
    pub fn blobs(&self) -> Vec<Digest> {
        let mut blobs = match self {
            Stage::Events(stage) => alloc::vec![stage.tracks, stage.points],
            Stage::Years(stage) => alloc::vec![stage.events],
            Stage::Part { of, .. } => of.blobs(),
        };
        blobs.sort();
        blobs.dedup();
        blobs
    }

    /// Estimated run time of one cell.
    fn cell_ns(&self) -> u64 {
        match self {
            Stage::Events(stage) => event_ns(stage.nodes, u64::from(stage.point_count)),
            Stage::Years(stage) => year_ns(stage.rate),
            Stage::Part { of, .. } => of.cell_ns(),
        }
    }

    /// Estimated run time of one shard.
    pub fn shard_ns(&self) -> u64 {
        self.cell_ns().saturating_mul(self.whole().shards().cells_per_shard)
    }

    /// The estimated cost of each shard.
    pub fn costs(&self) -> ShardCosts {
        let EqualShards { cells, cells_per_shard } = self.shards();
        ShardCosts::even(cells, cells_per_shard, self.cell_ns())
    }
}
