//! Validates the input files and plans the stages.

use super::elt::{self, ROW_BYTES, Row};
use super::exports::{self, Export};
use super::formats::{
    EVENT_BYTES, Events, Files, Grid, Hazard, Parsed, Payload, RATE_MAX, SHARD_CELLS_MAX, ShardResult, Stage,
    YEAR_BYTES, Years, decode, encode,
};
use super::groups::{Grouping, RECORD_BYTES};
use super::inputs::{self, HUB_BYTES_MAX};
use super::memory;
use super::rates::Rates;
use super::spec::Spec;
use super::tracks::TRACK_NODES_MAX;
use crate::exact_sum::total;
use crate::shard_results::ShardResults;
use crate::shard_size::{EqualShards, cells_per_shard};
use alloc::boxed::Box;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, FinishedStage, LaterStage, Plan, PlanHints, ShardCosts, SpecFault};
use forge_event::{Digest, FailureCode, ShardIndex};
use forge_spec::faults::{Faults, FileFault};

/// Maximum number of events per job.
pub const CELLS_MAX: u64 = 1 << 22;
/// Maximum number of shards per stage.
pub const SHARDS_MAX: u64 = 1 << 16;
/// Maximum total size of the per-group loss sums that the shards of a job upload. Each shard may upload sums for every
/// group of locations, so a job with many groups gets fewer shards.
const RECORDS_BYTES_MAX: u64 = 2 << 30;

/// How much of the file of tracks has been parsed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Extent {
    WholeFile,
    StartOfFile,
}

// The cost model, measured on one CPU with AVX-512.
/// Time to parse one byte of the track or exposure file.
const BYTE_NS: u64 = 30;
/// Time to read a track and sum an event's losses.
const EVENT_NS: u64 = 2000;
/// Time to interpolate a track point that has no insured location nearby. `PERTURB_NS` is the time to perturb a track
/// point.
const NODE_NS: u64 = 90;
const PERTURB_NS: u64 = 1400;
/// Time to set up the wind field of a time step near the exposure.
const NEAR_STEP_NS: u64 = 4000;
/// Average time per exposure point within reach of a time step, including points that are skipped.
const PAIR_NS: u64 = 3;
/// Time to sample a year or one of its events.
const DRAW_NS: u64 = 300;

/// Validates the start of the track and exposure files, which is as much as the hub reads, and checks that the job
/// stays within the limits that depend on them.
///
/// # Errors
/// Returns every error, each pointing at its spec field.
pub fn check_inputs(spec: &Spec, blobs: &dyn Blobs) -> Result<(), Vec<SpecFault>> {
    let to_spec_faults = |fault| vec![FileFault::from(fault).at("/spec")];
    memory::reserve_inputs(spec, blobs).map_err(to_spec_faults)?;
    let parsed = inputs::check(&Files::of(spec), blobs)?;
    let is_whole = blobs.bytes(&spec.tracks).map_err(to_spec_faults)? <= HUB_BYTES_MAX;
    check_limits(spec, &parsed, if is_whole { Extent::WholeFile } else { Extent::StartOfFile })?;
    reserve_document(spec, &parsed, blobs).map_err(to_spec_faults)
}

/// Returns a lower bound on the number of tracks when only the start of the file may have been parsed. There is one
/// track for each rate in the spec.
fn tracks_min(spec: &Spec, parsed: &Parsed) -> u64 {
    spec.rates.as_ref().map_or(0, Rates::count).max(parsed.tracks.count.into())
}

/// Reserves the memory for computing the result document. Calling this early fails a job whose result this hub could
/// never compute, before the job has paid for any event.
fn reserve_document(spec: &Spec, parsed: &Parsed, blobs: &dyn Blobs) -> Result<(), Fault> {
    memory::reserve_document(spec, tracks_min(spec, parsed) * spec.cells_per_track(), parsed, blobs)
}

/// Returns the error for tracks whose annual rates are neither given nor implied by their dates.
fn unknown_record_length() -> SpecFault {
    SpecFault {
        pointer: "/spec/years".into(),
        code: FailureCode::UnknownRecordLength,
        detail: "the tracks have no dates, so their annual rates are unknown".into(),
        fix: Some("set `years` to the length of the record that they come from, or give `rates`".into()),
    }
}

/// Checks the limits that depend on the tracks. If `parsed` describes just the start of the file, only
/// violations that the remaining tracks cannot fix are reported.
fn check_limits(spec: &Spec, parsed: &Parsed, extent: Extent) -> Result<(), Vec<SpecFault>> {
    let is_whole = extent == Extent::WholeFile;
    let are_rates_known = is_whole || spec.years.is_some() || spec.rates.is_some();
    let track_count = if is_whole { parsed.tracks.count as usize } else { tracks_min(spec, parsed) as usize };
    let mut faults = Faults::default();
    let lacks_record_length = is_whole && spec.years.is_none() && spec.rates.is_none() && parsed.years.is_none();
    if lacks_record_length && let Some(fault) = spec.tolerance().refusal(unknown_record_length()) {
        faults.push(fault);
    }
    let spec = spec.with_span(parsed.span());
    let at_least = if is_whole { "" } else { "at least " };
    if track_count as u64 * spec.cells_per_track() > CELLS_MAX {
        let members_max = (CELLS_MAX / track_count as u64).saturating_sub(u64::from(spec.include_original));
        let detail = format!(
            "{at_least}{track_count} tracks with their perturbed copies (`members`) exceed the limit of {CELLS_MAX} \
             events"
        );
        faults.add("/spec/members", FailureCode::OutOfRange, detail, &format!("use `members={members_max}` or fewer"));
    }
    if let Some(Rates::Each(rates)) = &spec.rates
        && rates.len() != track_count
    {
        let detail = format!("got {} rates for {at_least}{track_count} tracks", rates.len());
        faults.add("/spec/rates", FailureCode::LengthMismatch, detail, "provide one rate per track, in file order");
    } else if spec.years_simulated.is_some() && are_rates_known {
        let rate = total((0..track_count).map(|track| spec.cell_rate(track) * spec.cells_per_track() as f64));
        if rate > RATE_MAX {
            let pointer = if spec.years.is_some() { "/spec/years" } else { "/spec/rates" };
            let detail = format!(
                "the total rate of {at_least}{rate:?} events per year exceeds the simulation limit of {RATE_MAX}"
            );
            faults.add(
                pointer,
                FailureCode::OutOfRange,
                detail,
                "lower the rates, increase `years`, or omit `years_simulated`",
            );
        }
    }
    if parsed.track_nodes_max > TRACK_NODES_MAX as u64 {
        let nodes = parsed.track_nodes_max;
        let detail = format!(
            "a resampled track would have {at_least}{nodes} points, which exceeds the limit of {TRACK_NODES_MAX}"
        );
        let step_h_min = spec.dt_h.unwrap_or(1.0) * nodes as f64 / (TRACK_NODES_MAX - 1) as f64;
        let fix = format!(
            "use `dt_h={}` or more; if this is several storms, name the column of their IDs in `tracks_columns.track`",
            libm::ceil(100.0 * step_h_min) / 100.0
        );
        faults.add("/spec/dt_h", FailureCode::OutOfRange, detail, &fix);
    }
    faults.finish(Some(()))
}

/// Plans the first stage. That computes the event loss table if both files are small enough for the hub to parse, and
/// is otherwise a single shard that parses them.
///
/// # Errors
/// Fails if an input is invalid. [`check_inputs`] normally catches this at submission.
pub fn first(spec: &Spec, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let files = Files::of(spec);
    let file_bytes = [blobs.bytes(&spec.tracks)?, blobs.bytes(&spec.exposure)?];
    if file_bytes.iter().any(|bytes| *bytes > HUB_BYTES_MAX) {
        return Ok(Plan { shard_count: 1, body: encode(&Stage::Parse { files, file_bytes }), last: false });
    }
    memory::reserve_inputs(spec, blobs)?;
    events(spec, inputs::parse(&files, blobs, inputs::UNCACHED)?, hints, blobs)
}

/// Plans the stage that computes the event loss table, from the result of the shard that parsed the input files.
///
/// # Errors
/// Fails if the job exceeds a limit that [`check_inputs`] could not check in full.
pub fn after_parsing(spec: &Spec, parsed: Parsed, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let plan = events(spec, parsed.clone(), hints, blobs)?;
    reserve_document(spec, &parsed, blobs)?;
    Ok(plan)
}

/// Plans the stage that computes the event loss table, unless the tracks exceed a limit.
fn events(spec: &Spec, parsed: Parsed, hints: PlanHints, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    check_limits(spec, &parsed, Extent::WholeFile).map_err(|faults| {
        let SpecFault { pointer, code, detail, fix } = &faults[0];
        Fault::new(*code, format!("{pointer}: {detail}; {}", fix.as_deref().unwrap_or_default()))
    })?;
    let grid = Grid::new(spec, parsed.tracks.count);
    let event_ns = event_ns(spec, &parsed);
    let mut shards = equal_shards(grid.cells(), event_ns, hints);
    let mut grouping = None;
    if let Some(labels) = parsed.labels {
        let spec = spec.with_span(parsed.span());
        grouping = Some(Grouping::new(&spec, grid.tracks, parsed.exposure.total_value, labels, blobs)?);
        let shards_max = RECORDS_BYTES_MAX / (RECORD_BYTES as u64 * u64::from(labels.count));
        let cells_min = shards.cells.div_ceil(shards_max).min(SHARD_CELLS_MAX);
        shards.cells_per_shard = shards.cells_per_shard.max(cells_min);
    }
    let body = encode(&Stage::Events(Events { shards, grid, parsed, event_ns, grouping }));
    Ok(Plan { shard_count: shards.count(), body, last: spec.years_simulated.is_none() })
}

/// Plans the stage that simulates years by drawing events from the finished event loss table. Events without a loss are
/// left out, which does not change the distribution of a Poisson sum.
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
    let mut rate = 0.0;
    let mut rate_of_all = 0.0;
    let mut loss_min = f64::INFINITY;
    let results = ShardResults::of(done);
    // Store each event that has a loss, along with the cumulative `rate` of such events up to it.
    let (events, bytes) = blobs.put(&mut records::<ROW_BYTES>(&results, blobs).map(|piece| {
        let mut bytes = Vec::new();
        for row in piece?.iter().map(Row::decode) {
            rate_of_all += spec.cell_rate(row.track as usize);
            if row.ground_up == 0.0 {
                continue;
            }
            rate += spec.cell_rate(row.track as usize);
            loss_min = row.ground_up.min(loss_min);
            bytes.extend([row.loss, row.ground_up, rate].into_iter().flat_map(f64::to_le_bytes));
        }
        Ok(bytes)
    }))?;
    exports::check_years(spec, years, rate)?;
    let stage = Years {
        shards: equal_shards(years, year_ns(rate_of_all), hints),
        year_ns: year_ns(rate_of_all),
        events,
        event_count: bytes / EVENT_BYTES as u64,
        rate,
        loss_min: if loss_min.is_finite() { loss_min } else { 0.0 },
    };
    Ok(Plan { shard_count: stage.shards.count(), body: encode(&Stage::Years(stage)), last: true })
}

/// Estimates the stages after the `first`. Files that the hub does not parse in full are assumed to go on as they begin.
///
/// # Errors
/// If a file cannot be read.
pub fn later_stages(spec: &Spec, first: Stage, blobs: &dyn Blobs) -> Result<Vec<LaterStage>, Fault> {
    let mut stages = Vec::new();
    let (parsed, tracks) = match first {
        Stage::Parse { file_bytes, .. } => {
            memory::reserve_inputs(spec, blobs)?;
            let mut parsed = inputs::check(&Files::of(spec), blobs)
                .map_err(|faults| Fault::new(faults[0].code, faults[0].detail.as_str()))?;
            let [track_scale, exposure_scale] = file_bytes.map(|bytes| (bytes as f64 / HUB_BYTES_MAX as f64).max(1.0));
            parsed.tracks.count = parsed.tracks.count.max(1);
            parsed.exposure.points = (f64::from(parsed.exposure.points) * exposure_scale) as u32;
            parsed.work.pairs = (parsed.work.pairs as f64 * exposure_scale) as u64;
            let tracks = (f64::from(parsed.tracks.count) * track_scale) as u64;
            stages.push(LaterStage::of_cells(tracks.saturating_mul(spec.cells_per_track()), event_ns(spec, &parsed)));
            (parsed, tracks)
        }
        Stage::Events(Events { parsed, grid, .. }) => (parsed, grid.tracks.into()),
        Stage::Years(_) | Stage::Part { .. } => return Ok(stages),
    };
    if let Some(years) = spec.years_simulated {
        let rate = match (&spec.rates, spec.years) {
            (Some(Rates::Each(rates)), _) => total(rates.iter().copied()),
            (_, Some(record_years)) => tracks as f64 / record_years,
            _ => f64::from(parsed.tracks.count) / parsed.span().unwrap_or(1.0),
        };
        stages.push(LaterStage::of_cells(years, year_ns(rate.min(RATE_MAX))));
    }
    Ok(stages)
}

/// Reads the fixed-size records of a finished stage (rows of the event loss table, or simulated years), in order and in
/// pieces.
pub fn records<const BYTES: usize>(
    results: &ShardResults,
    blobs: &dyn Blobs,
) -> impl Iterator<Item = Result<Vec<[u8; BYTES]>, Fault>> {
    results.parts().flat_map(move |result| {
        let part: ShardResult = decode(result).expect("folded results have been checked");
        elt::pieces(blobs, part.blob, part.cells)
    })
}

/// Estimates the mean time to compute one event.
fn event_ns(spec: &Spec, parsed: &Parsed) -> u64 {
    // An agent may have reported these counts, so they are limited to what the tracks and the exposure allow.
    let nodes = parsed.work.nodes;
    let near_steps = parsed.work.near_steps.min(nodes.saturating_mul(super::wind::steps_in_hour(f64::INFINITY) as u64));
    let pairs = parsed.work.pairs.min(near_steps.saturating_mul(parsed.exposure.points.into()));
    // Only the synthetic members of a track are perturbed, so that cost is averaged over all its events.
    let node_ns = NODE_NS + PERTURB_NS * u64::from(spec.members) / spec.cells_per_track();
    let totals_ns =
        [nodes.saturating_mul(node_ns), near_steps.saturating_mul(NEAR_STEP_NS), pairs.saturating_mul(PAIR_NS)];
    (totals_ns.into_iter().fold(0, u64::saturating_add) / u64::from(parsed.tracks.count)).saturating_add(EVENT_NS)
}

/// Estimates the time to simulate a year with `rate` events on average.
fn year_ns(rate: f64) -> u64 {
    DRAW_NS + (rate * DRAW_NS as f64) as u64
}

/// Splits cells into shards of the preferred size, or larger ones if there would be more than [`SHARDS_MAX`].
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
            Stage::Parse { .. } => EqualShards { cells: 1, cells_per_shard: 1 },
            Stage::Events(stage) => stage.shards,
            Stage::Years(stage) => stage.shards,
            Stage::Part { count, .. } => EqualShards { cells: *count, cells_per_shard: *count },
        }
    }

    /// Returns a shard's first cell and cell count, or `None` if there is no such shard.
    pub fn range(&self, shard: ShardIndex) -> Option<(u64, u64)> {
        match self {
            Stage::Part { first, count, .. } if shard == 0 => Some((*first, *count)),
            Stage::Part { .. } => None,
            whole => whole.shards().range(shard),
        }
    }

    /// Returns a plan for part of a shard. `cells` is relative to the shard's first cell.
    pub fn part(self, shard: ShardIndex, cells: Range<u64>) -> Stage {
        let (first, _) = self.range(shard).expect("shard index in range");
        Stage::Part { of: Box::new(self), first: first + cells.start, count: cells.end - cells.start }
    }

    /// For a plan that resumes part of a shard, returns the plan of the whole stage. Any other plan is returned as it
    /// is.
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
            Stage::Parse { .. } => Payload::Parse(Files::of(spec)),
            Stage::Events(stage) => Payload::Events {
                hazard: Hazard {
                    wind: spec.wind,
                    threshold: spec.wind_threshold,
                    curves: spec.curves().cloned().collect(),
                    dt_h: spec.dt_h,
                    perturb: spec.perturb,
                    seed: spec.seed,
                    stream: spec.stream,
                },
                grid: stage.grid,
                tracks: stage.parsed.tracks,
                exposure: stage.parsed.exposure,
                grouping: stage.grouping,
                lists_groups: spec.export.contains(&Export::GroupElt),
                first,
                count,
            },
            Stage::Years(stage) => Payload::Years {
                events: stage.events,
                event_count: stage.event_count,
                seed: spec.seed,
                stream: spec.stream,
                lists_events: spec.export.contains(&Export::Ylt),
                first,
                count,
            },
            Stage::Part { .. } => panic!("partial plans do not nest"),
        }
    }

    /// Returns the blobs that shards read, sorted.
    pub fn blobs(&self) -> Vec<Digest> {
        let mut blobs = match self {
            Stage::Parse { files, .. } => vec![files.tracks, files.exposure],
            Stage::Events(stage) => vec![stage.parsed.tracks.blob, stage.parsed.exposure.blob],
            Stage::Years(stage) => vec![stage.events],
            Stage::Part { of, .. } => of.blobs(),
        };
        blobs.extend(self.grouping().map(|grouping| grouping.weights));
        blobs.sort();
        blobs.dedup();
        blobs
    }

    /// Returns what the stage's shards need to add up losses for each group of locations, or `None` if they do not
    /// break losses down.
    pub fn grouping(&self) -> Option<Grouping> {
        if let Stage::Events(stage) = self.whole() { stage.grouping } else { None }
    }

    /// Size of an event or a year in the blob of a result.
    pub fn cell_bytes(&self) -> u64 {
        (if matches!(self.whole(), Stage::Years(_)) { YEAR_BYTES } else { ROW_BYTES }) as u64
    }

    /// Estimated run time of one cell.
    fn cell_ns(&self) -> u64 {
        match self {
            Stage::Parse { file_bytes: [tracks, exposure], .. } => (tracks + exposure) * BYTE_NS,
            Stage::Events(stage) => stage.event_ns,
            Stage::Years(stage) => stage.year_ns,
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
