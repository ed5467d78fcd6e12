//! The `cat_model` kernel: parses the input files, computes rows of the event loss table, or simulates years.

mod footprint;
mod geo;
mod group_losses;
mod perturb;
mod portfolio;
mod resample;
mod tally;
mod wind;
mod years;

use crate::host::{Host, Stop};
use crate::math::Simd;
use crate::random::Generator;
use alloc::sync::Arc;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::cell::{Cell, RefCell};
use footprint::Footprint;
use forge_adapters::cat_model::elt::{ROW_BYTES, Row};
use forge_adapters::cat_model::exposure::{Exposure, POINTS_MAX};
use forge_adapters::cat_model::formats::{
    Files, Grid, Hazard, Payload, SHARD_CELLS_MAX, ShardResult, TrackBlob, decode, encode,
};
use forge_adapters::cat_model::groups::Grouping;
use forge_adapters::cat_model::inputs;
use forge_adapters::cat_model::spec::MEMBERS_MAX;
use forge_adapters::cat_model::tracks::{NODE_BYTES, Node, TRACK_NODES_MAX};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};
use group_losses::GroupLosses;
use perturb::Walk;
use portfolio::Portfolio;
use tally::Tally;

/// Runs a shard.
///
/// # Errors
/// [`Stop::BadPayload`] if the payload is malformed, or [`Stop::Failed`] if an input file is invalid, or a blob is
/// missing or does not match the payload.
pub fn run(payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    run_with(Simd::detect(), payload, host)
}

/// Like [`run`], with a given instruction set.
///
/// # Errors
/// As [`run`].
pub fn run_with(simd: Simd, payload: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    match decode(payload).ok_or(Stop::BadPayload)? {
        Payload::Parse(files) => parse(&files, host),
        Payload::Events { hazard, grid, tracks, exposure, grouping, lists_groups, first, count } => {
            let groups = grouping.map_or(1, |grouping| grouping.groups);
            let end = first.checked_add(count).ok_or(Stop::BadPayload)?;
            let is_valid = hazard.curves.iter().all(|curve| curve.is_valid())
                && (1..=MEMBERS_MAX + 1).contains(&grid.cells_per_track)
                && groups as usize <= POINTS_MAX
                && grid.first_member <= 1
                && grid.tracks == tracks.count;
            if !is_valid || !(1..=SHARD_CELLS_MAX).contains(&count) || end > grid.cells() {
                return Err(Stop::BadPayload);
            }
            let portfolio = Portfolio::read(&exposure, hazard.curves.len(), groups, host)?;
            events(&Shard { simd, hazard, grid, tracks, portfolio, grouping, lists_groups }, first, count, host)
        }
        Payload::Years { events, event_count, seed, stream, lists_events, first, count } => {
            if !(1..=SHARD_CELLS_MAX).contains(&count) || first.checked_add(count).is_none() {
                return Err(Stop::BadPayload);
            }
            years::run(&events, event_count, Generator::new(seed, stream), first..first + count, lists_events, host)
        }
    }
}

/// Returns the error for a blob whose contents do not match what the shard's payload says about it. `what` names the
/// contents, such as "the tracks".
pub fn unreadable(what: &str) -> Stop {
    Stop::failed(
        FailureCode::BlobUnreadable,
        format!("{what} in the shard's input blob do not match the plan that the hub made for this job"),
    )
}

/// Parses the tracks and the exposure, and returns the shard's encoded result.
fn parse(files: &Files, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let total = host.blobs().bytes(&files.tracks)?.saturating_add(host.blobs().bytes(&files.exposure)?);
    let blobs = Reporting { host: RefCell::new(host), done: Cell::new(0), total };
    // The key has every field that the parsing of the exposure depends on.
    let Files { exposure, vulnerability_by, curve_names, group_by, .. } = files;
    let key = Digest::of(&encode(&("cat_model exposure", exposure, vulnerability_by, curve_names, group_by)));
    let cache = |parse: &dyn Fn() -> Result<Exposure, Fault>| {
        if let Some(exposure) = blobs.host.borrow().kept(&key).and_then(|kept| kept.downcast::<Exposure>().ok()) {
            return Ok(exposure);
        }
        let exposure = Arc::new(parse()?);
        blobs.host.borrow().keep(key, files.exposure, exposure.clone(), exposure.memory_bytes());
        Ok(exposure)
    };
    Ok(encode(&inputs::parse(files, &blobs, &cache)?))
}

/// Wraps a host's blobs, and reports the bytes read from them as the shard's progress.
struct Reporting<'a> {
    host: RefCell<&'a mut dyn Host>,
    done: Cell<u64>,
    total: u64,
}

impl Blobs for Reporting<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.host.borrow().blobs().bytes(digest)
    }

    /// Reads from a blob, after reporting the bytes read so far as progress, which also detects cancellation.
    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let done = self.done.replace(self.done.get() + buffer.len() as u64);
        self.host
            .borrow_mut()
            .progress(done, self.total)
            .map_err(|_| Fault::new(FailureCode::Cancelled, "cancelled"))?;
        self.host.borrow().blobs().read(digest, first, buffer)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        self.host.borrow().blobs().put(parts)
    }
}

struct Shard {
    simd: Simd,
    hazard: Hazard,
    grid: Grid,
    tracks: TrackBlob,
    portfolio: Portfolio,
    grouping: Option<Grouping>,
    lists_groups: bool,
}

/// Computes `count` rows of the event loss table, starting at storm number `first`, and stores them as a blob. If the
/// job groups its locations, the blob also holds the summed losses of each group.
fn events(shard: &Shard, first: u64, count: u64, host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
    let Shard { simd, hazard, grid, tracks, portfolio, grouping, lists_groups } = shard;
    let generator = Generator::new(hazard.seed, hazard.stream);
    let mut rows = Vec::with_capacity(count as usize * ROW_BYTES);
    let mut footprint = Footprint::new(*simd, portfolio, hazard);
    let mut nodes = Vec::new();
    let mut walk = None;
    let mut tally = grouping.map(|grouping| Tally::new(grouping.groups));
    let mut group_losses = lists_groups.then(GroupLosses::default);
    // The tally compares each event with the previous one of its track, even if that belongs to another shard.
    let continues_track = !first.is_multiple_of(grid.cells_per_track);
    let start = if tally.is_some() && continues_track { first - 1 } else { first };
    for cell in start..first + count {
        let done = cell.saturating_sub(first);
        let (track, member) = grid.cell(cell);
        // The members of a track are consecutive cells, so each track is read once.
        if cell == start || member == grid.first_member {
            nodes = resample::resampled(&read_track(tracks, track, host)?, hazard.dt_h);
            walk = hazard.perturb.map(|perturb| Walk::new(&nodes, perturb));
            if let (Some(tally), Some(grouping)) = (&mut tally, grouping) {
                tally.start_track(grouping.weights(track..=track, host.blobs())?[0]);
            }
        }
        let perturbed = match (&walk, member) {
            // Member 0 is the original track.
            (_, 0) => None,
            (Some(walk), _) => Some(walk.member(&generator, track, member)),
            (None, _) => return Err(Stop::BadPayload),
        };
        footprint.add_track(perturbed.as_deref().unwrap_or(&nodes), &mut || host.progress(done, count))?;
        let losses = match &mut tally {
            None => footprint.take_losses(|_, _| {}),
            Some(tally) => {
                let mut listed = group_losses.as_mut().filter(|_| cell >= first);
                let losses = footprint.take_losses(|group, losses| {
                    tally.add(group, losses);
                    if let Some(listed) = &mut listed {
                        listed.add(group, losses);
                    }
                });
                if let Some(listed) = listed {
                    listed.end_event(cell as u32)?;
                }
                if cell >= first {
                    tally.count_event(member > grid.first_member || grid.cells_per_track == 1);
                }
                tally.end_event();
                losses
            }
        };
        if cell < first {
            continue;
        }
        let row = Row { track, member, ..losses };
        // `wind_max` may come from another agent, which parsed the tracks. If it is too low, fail here, because the hub
        // would reject the row and blame this agent.
        if row.max_wind > tracks.wind_max {
            return Err(unreadable("the tracks"));
        }
        rows.extend_from_slice(&row.encode());
        if tally.is_none() {
            checkpoint(host, done + 1, count, &rows)?;
        }
    }
    host.progress(count, count)?;
    let records = tally.iter().flat_map(Tally::encode);
    let group_losses = group_losses.into_iter().flat_map(GroupLosses::into_pieces);
    let (blob, _) = host.blobs().put(&mut core::iter::once(rows).chain(group_losses).chain(records).map(Ok))?;
    Ok(encode(&ShardResult { cells: count, blob }))
}

/// Stores `bytes`, the output of the first `done` of the shard's `cells` units of work, as a checkpoint if the host
/// asks for one. Another agent can then resume the shard from there.
pub fn checkpoint(host: &mut dyn Host, done: u64, cells: u64, bytes: &[u8]) -> Result<(), Stop> {
    if done < cells && host.wants_checkpoint(done, cells) {
        let blob = host.put(bytes)?;
        host.checkpoint(done, encode(&ShardResult { cells: done, blob }));
    }
    Ok(())
}

/// Reads the points of one storm track from the blob of parsed tracks.
fn read_track(tracks: &TrackBlob, track: u32, host: &dyn Host) -> Result<Vec<Node>, Stop> {
    // The blob's index has a `u32` for each track: the node number at which it ends. A track starts where the previous
    // one ends, so read both entries. Track 0 starts at node 0.
    let mut ends = [[0; 4]; 2];
    let wanted = if track == 0 { &mut ends[1..] } else { &mut ends[..] };
    let offset = 4 * u64::from(track.saturating_sub(1));
    host.read(&tracks.blob, tracks.index_start() + offset, wanted.as_flattened_mut())?;
    let [from, to] = ends.map(u32::from_le_bytes);
    let count = to.checked_sub(from).filter(|count| (1..=TRACK_NODES_MAX as u32).contains(count) && to <= tracks.nodes);
    let mut nodes = vec![[0; NODE_BYTES]; count.ok_or_else(|| unreadable("the tracks"))? as usize];
    host.read(&tracks.blob, u64::from(from) * NODE_BYTES as u64, nodes.as_flattened_mut())?;
    Ok(nodes.iter().map(Node::decode).collect())
}
