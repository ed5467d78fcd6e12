//! The `cat_model` kernel: computes rows of the event loss table, or simulates years.

mod geo;
mod perturb;
mod resample;
mod wind;
mod years;

use crate::host::{Host, Stop};
use crate::monte_carlo::philox::Key;
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use forge_adapters::cat_model::elt::Row;
use forge_adapters::cat_model::exposure::{self, POINT_BYTES, POINTS_MAX, Point};
use forge_adapters::cat_model::formats::{Grid, Hazard, Payload, SHARD_CELLS_MAX, ShardResult, decode, encode};
use forge_adapters::cat_model::spec::MEMBERS_MAX;
use forge_adapters::cat_model::tracks::{NODE_BYTES, NODES_MAX, Node, TRACK_NODES_MAX, TRACKS_MAX, decode_node};
use forge_adapters::exact_sum::Sum;
use forge_event::Digest;

/// Number of wind evaluations between progress reports, which takes a few milliseconds.
const PROGRESS_INTERVAL: usize = 50_000;

/// Runs a shard.
///
/// # Errors
/// [`Stop::BadPayload`] if the payload is malformed, or [`Stop::Failed`] if a blob is missing or does not match it.
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let work: Payload = decode(payload).ok_or(Stop::BadPayload)?;
    match work {
        Payload::Events { hazard, grid, tracks, points, point_count, first, count } => {
            let last = first.checked_add(count).ok_or(Stop::BadPayload)?;
            let is_valid = hazard.vulnerability.is_valid()
                && (1..=MEMBERS_MAX + 1).contains(&grid.cells_per_track)
                && grid.first_member <= 1;
            let small = grid.tracks as usize <= TRACKS_MAX && point_count as usize <= POINTS_MAX;
            if !is_valid || !small || !(1..=SHARD_CELLS_MAX).contains(&count) || last > grid.cells() {
                return Err(Stop::BadPayload);
            }
            let bytes = host.blobs().whole(&points, POINTS_MAX as u64 * POINT_BYTES as u64)?;
            let points = exposure::decode(&bytes).filter(|p| p.len() == point_count as usize);
            let points = points.ok_or_else(|| unreadable("the points"))?;
            drop(bytes);
            events(&Shard { hazard, grid, points, tracks }, first, count, host)
        }
        Payload::Years { events, event_count, seed, stream, first, count } => {
            if !(1..=SHARD_CELLS_MAX).contains(&count) || first.checked_add(count).is_none() {
                return Err(Stop::BadPayload);
            }
            years::run(&events, event_count, Key::new(seed, stream), first, count, host)
        }
    }
}

/// The error for a blob that does not match the payload.
pub fn unreadable(what: &str) -> Stop {
    Stop::failed("blob-unreadable", format!("{what} do not match the plan"))
}

struct Shard {
    hazard: Hazard,
    grid: Grid,
    points: Vec<Point>,
    tracks: Digest,
}

/// Reports progress every [`PROGRESS_INTERVAL`] wind evaluations.
struct Progress<'a> {
    host: &'a mut dyn Host,
    cells_done: u64,
    cells: u64,
    distances: usize,
}

impl Progress<'_> {
    fn add(&mut self, distances: usize) -> Result<(), Stop> {
        self.distances += distances;
        if self.distances >= PROGRESS_INTERVAL {
            self.distances = 0;
            self.host.progress(self.cells_done, self.cells)?;
        }
        Ok(())
    }
}

fn events(shard: &Shard, first: u64, count: u64, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let hazard = &shard.hazard;
    let key = Key::new(hazard.seed, hazard.stream);
    let mut rows = Vec::new();
    let mut winds = vec![0.0; shard.points.len()];
    let mut progress = Progress { host, cells_done: 0, cells: count, distances: 0 };
    let mut current: Option<(u32, Vec<Node>)> = None;
    for cell in first..first + count {
        let (track, member) = shard.grid.cell(cell);
        let nodes = match current.take() {
            Some((number, nodes)) if number == track => nodes,
            _ => read_track(shard, track, progress.host)?,
        };
        let moved = match (&hazard.perturb, member) {
            (Some(perturb), 1..) => Some(perturb::member(&nodes, perturb, &key, track, member)),
            (None, 1..) => return Err(Stop::BadPayload),
            (_, 0) => None,
        };
        footprint(shard, moved.as_deref().unwrap_or(&nodes), &mut winds, &mut progress)?;
        rows.extend_from_slice(&row(shard, &winds, track, member).encode());
        progress.cells_done += 1;
        progress.add(winds.len())?;
        checkpoint(progress.host, progress.cells_done, count, &rows)?;
        current = Some((track, nodes));
    }
    host.progress(count, count)?;
    let blob = host.put(&rows)?;
    Ok(encode(&ShardResult { cells: count, blob }))
}

/// Stores a checkpoint if the host requests one.
pub fn checkpoint(host: &mut dyn Host, done: u64, cells: u64, bytes: &[u8]) -> Result<(), Stop> {
    if done < cells && host.wants_checkpoint(done, cells) {
        let blob = host.put(bytes)?;
        host.checkpoint(done, encode(&ShardResult { cells: done, blob }));
    }
    Ok(())
}

/// Reads a track, resamples it if requested, and fills in missing radii.
fn read_track(shard: &Shard, track: u32, host: &mut dyn Host) -> Result<Vec<Node>, Stop> {
    let end = |host: &mut dyn Host, track: Option<u32>| -> Result<u64, Stop> {
        let Some(track) = track else { return Ok(0) };
        let mut bytes = [0; 4];
        host.read(&shard.tracks, u64::from(track) * 4, &mut bytes)?;
        Ok(u64::from(u32::from_le_bytes(bytes)))
    };
    let (from, to) = (end(host, track.checked_sub(1))?, end(host, Some(track))?);
    let count =
        to.checked_sub(from).filter(|count| (1..=TRACK_NODES_MAX as u64).contains(count) && to <= NODES_MAX as u64);
    let count = count.ok_or_else(|| unreadable("the tracks"))?;
    let mut bytes = vec![0; count as usize * NODE_BYTES];
    host.read(&shard.tracks, u64::from(shard.grid.tracks) * 4 + from * NODE_BYTES as u64, &mut bytes)?;
    let mut nodes: Vec<Node> = bytes.as_chunks::<NODE_BYTES>().0.iter().map(decode_node).collect();
    if let Some(dt_h) = shard.hazard.dt_h {
        nodes = resample::resampled(&nodes, dt_h);
    }
    resample::fill_rmax(&mut nodes);
    Ok(nodes)
}

/// Computes the event's footprint: the peak wind at each exposure point.
fn footprint(shard: &Shard, nodes: &[Node], winds: &mut [f64], progress: &mut Progress<'_>) -> Result<(), Stop> {
    winds.fill(0.0);
    for storm in wind::storms(nodes, shard.hazard.wind) {
        let (from, to) = storm.lat_range();
        let from = shard.points.partition_point(|point| point.lat < from);
        let to = shard.points.partition_point(|point| point.lat <= to).max(from);
        let (points, winds) = (&shard.points[from..to], &mut winds[from..to]);
        for (points, winds) in points.chunks(PROGRESS_INTERVAL).zip(winds.chunks_mut(PROGRESS_INTERVAL)) {
            for (point, wind) in points.iter().zip(winds.iter_mut()) {
                *wind = wind.max(storm.at(point.lat, point.lon));
            }
            progress.add(points.len())?;
        }
    }
    Ok(())
}

fn row(shard: &Shard, winds: &[f64], track: u32, member: u32) -> Row {
    let hazard = &shard.hazard;
    let mut row = Row { track, member, loss: 0.0, max_wind: 0.0, points_hit: 0 };
    let mut loss = Sum::default();
    for (point, wind) in shard.points.iter().zip(winds) {
        if *wind > 0.0 && *wind >= hazard.threshold {
            row.points_hit += 1;
            row.max_wind = row.max_wind.max(*wind);
            loss.add(point.value * hazard.vulnerability.ratio(*wind));
        }
    }
    row.loss = loss.rounded();
    row
}
