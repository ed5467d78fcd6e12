//! Storm tracks: the model shared by all file formats, and its binary encoding for agents.

use super::gaps;
use super::geo::wrapped;
use super::spec::{Format, Wind};
use super::table::{Row, each_row, fault};
use super::{hurdat2, ibtracs, track_csv};
use crate::warnings::Warnings;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};

/// Maximum number of tracks per job.
pub const TRACKS_MAX: usize = 1 << 18;
/// Maximum number of nodes across all tracks.
pub const NODES_MAX: usize = 1 << 20;
/// Maximum number of nodes per track, before and after resampling.
pub const TRACK_NODES_MAX: usize = 1 << 14;
/// Size of an encoded node: seven floats.
pub const NODE_BYTES: usize = 56;
/// Valid pressure range, in hPa.
pub const PRESSURE: (f64, f64) = (800.0, 1100.0);
/// Maximum valid wind speed, in knots.
pub const VMAX_KN_MAX: f64 = 250.0;
/// Maximum valid radius of maximum wind, in nautical miles.
pub const RMAX_NM_MAX: f64 = 1000.0;
/// Valid range of the time between nodes, in hours.
pub const STEP_H_MIN: f64 = 1.0 / 3600.0;
pub const STEP_H_MAX: f64 = 10_000.0;
/// Steps longer than this many hours produce a warning.
pub const GAP_H: f64 = 12.0;

/// One point of a track. Missing values are NaN.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Node {
    /// Hours since the previous node; 0 for the first one.
    pub dt_h: f64,
    /// Degrees north.
    pub lat: f64,
    /// Degrees east, in `-180..180`.
    pub lon: f64,
    /// Maximum sustained wind, in knots.
    pub vmax_kn: f64,
    /// Central pressure in hPa, capped at the environmental pressure.
    pub pcen: f64,
    /// Environmental pressure, in hPa.
    pub penv: f64,
    /// Radius of maximum wind in nautical miles; positive if known.
    pub rmax_nm: f64,
}

/// A parsed row. Missing values are NaN, and `dt_h` is not set until the track is complete.
#[derive(Clone, Copy, Debug)]
pub struct ParsedNode {
    pub line: u64,
    pub time: Time,
    pub node: Node,
}

impl ParsedNode {
    pub fn new(line: u64, time: Time, [lat, lon, vmax_kn, pcen, penv, rmax_nm]: [Option<f64>; 6]) -> ParsedNode {
        let known = |value: Option<f64>| value.unwrap_or(f64::NAN);
        let node = Node {
            dt_h: 0.0,
            lat: known(lat),
            lon: wrapped(known(lon)),
            vmax_kn: known(vmax_kn),
            pcen: known(pcen),
            penv: known(penv),
            // Some files use 0 for a missing radius.
            rmax_nm: known(rmax_nm.filter(|r| *r > 0.0)),
        };
        ParsedNode { line, time, node }
    }
}

/// The time of a node.
#[derive(Clone, Copy, Debug)]
pub enum Time {
    /// Hours since the previous node.
    Step(f64),
    /// Unix time.
    At(i64),
}

/// Counts of data quality issues that are reported as warnings.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Notes {
    /// Nodes whose central pressure is above the environmental pressure.
    pub capped: u32,
    /// Single-node tracks, which produce no wind field.
    pub single: u32,
    /// Steps longer than [`GAP_H`].
    pub gaps: u32,
}

/// A job's tracks, in file order.
#[derive(Debug, Default)]
pub struct Tracks {
    nodes: Vec<Node>,
    /// Exclusive end index of each track's nodes.
    ends: Vec<u32>,
    pub notes: Notes,
}

impl Tracks {
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Adds a track. An empty one gets a calm placeholder node, because rates and the ELT refer to tracks by index.
    fn add(&mut self, parsed: &[ParsedNode]) {
        const PLACEHOLDER: Node =
            Node { dt_h: 0.0, lat: 0.0, lon: 0.0, vmax_kn: 0.0, pcen: 1010.0, penv: 1010.0, rmax_nm: f64::NAN };
        self.notes.single += u32::from(parsed.len() == 1);
        if parsed.is_empty() {
            self.nodes.push(PLACEHOLDER);
        }
        for ParsedNode { node, .. } in parsed {
            self.notes.capped += u32::from(node.pcen > node.penv);
            self.notes.gaps += u32::from(node.dt_h > GAP_H);
            self.nodes.push(Node { pcen: if node.pcen > node.penv { node.penv } else { node.pcen }, ..*node });
        }
        self.ends.push(self.nodes.len() as u32);
    }

    /// The nodes of all tracks.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Iterates over the tracks as slices of nodes.
    pub fn each(&self) -> impl Iterator<Item = &[Node]> {
        let starts = core::iter::once(0).chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, end)| &self.nodes[start as usize..*end as usize])
    }

    /// Encodes each track's end index as a u32, followed by the nodes, all little-endian.
    pub fn encode(&self) -> impl Iterator<Item = Vec<u8>> {
        let ends = self.ends.iter().flat_map(|end| end.to_le_bytes()).collect();
        let nodes = self.nodes.chunks(4096).map(|chunk| chunk.iter().flat_map(encode_node).collect());
        core::iter::once(ends).chain(nodes)
    }
}

fn encode_node(n: &Node) -> impl Iterator<Item = u8> {
    let floats = [n.dt_h, n.lat, n.lon, n.vmax_kn, n.pcen, n.penv, n.rmax_nm];
    floats.into_iter().flat_map(f64::to_le_bytes)
}

pub fn decode_node(bytes: &[u8; NODE_BYTES]) -> Node {
    let [dt_h, lat, lon, vmax_kn, pcen, penv, rmax_nm] = super::elt::floats(bytes);
    Node { dt_h, lat, lon, vmax_kn, pcen, penv, rmax_nm }
}

/// Errors confined to one row. Official best tracks contain a few, so like tropycal we skip those rows with a warning.
const ROW_FAULTS: [&str; 5] = ["bad-line", "bad-number", "bad-time", "not-finite", "out-of-range"];

/// Parses a track file.
///
/// # Errors
/// Fails on the first unrecoverable error, or if the file has no usable track.
pub fn read(
    blobs: &dyn Blobs,
    digest: &Digest,
    format: Format,
    wind: Wind,
    warnings: &mut Warnings,
) -> Result<Tracks, Fault> {
    let mut builder = Builder::default();
    let mut rows: Box<dyn FormatReader> = match format {
        Format::Csv => Box::new(track_csv::Reader::default()),
        Format::Hurdat2 => Box::new(hurdat2::Reader::default()),
        Format::Ibtracs => Box::new(ibtracs::Reader::default()),
    };
    each_row(blobs, digest, &mut |row| match rows.row(row, &mut builder) {
        Err(fault) if format != Format::Csv && ROW_FAULTS.contains(&fault.code) => {
            builder.warnings.count(fault.code, ("malformed row", "skipped"), format_args!("on {}", fault.detail));
            Ok(())
        }
        read => read,
    })?;
    rows.end(&mut builder);
    builder.finish(wind, warnings)
}

/// A parser for one track file format.
pub trait FormatReader {
    /// # Errors
    /// Fails if the row is invalid.
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault>;

    /// Called after the last row.
    fn end(&mut self, _builder: &mut Builder) {}
}

#[derive(Debug)]
struct Storm {
    /// Line number of the storm's first row.
    line: u64,
    nodes: Vec<ParsedNode>,
}

/// Collects the nodes of tracks.
#[derive(Debug, Default)]
pub struct Builder {
    storms: Vec<Storm>,
    /// Index of each storm by the digest of its id, which may be as long as a row.
    ids: BTreeMap<Digest, usize>,
    /// Index of the storm being parsed.
    current: usize,
    node_count: usize,
    pub warnings: Warnings,
}

impl Builder {
    /// Whether `id` is the track being parsed.
    pub fn is_current(&self, id: &str) -> bool {
        self.ids.get(&Digest::of(id.as_bytes())).is_some_and(|storm| *storm == self.current)
    }

    /// Starts a track.
    ///
    /// # Errors
    /// Fails with `duplicate-track`, or like [`Builder::resume`].
    pub fn start(&mut self, line: u64, id: &str) -> Result<(), Fault> {
        if self.ids.contains_key(&Digest::of(id.as_bytes())) {
            let shown = crate::faults::excerpt(id);
            let detail =
                format!("duplicate track `{shown}`; track IDs must be unique and each track's rows contiguous");
            return Err(fault(line, "duplicate-track", &detail));
        }
        self.resume(line, id)
    }

    /// Starts a track, or continues the one with this id.
    ///
    /// # Errors
    /// Fails with `bad-line` if the ID is empty, or with `too-many-tracks`.
    pub fn resume(&mut self, line: u64, id: &str) -> Result<(), Fault> {
        if id.is_empty() {
            return Err(fault(line, "bad-line", "missing track ID"));
        }
        if let Some(storm) = self.ids.get(&Digest::of(id.as_bytes())) {
            self.current = *storm;
            return Ok(());
        }
        if self.storms.len() == TRACKS_MAX {
            return Err(fault(line, "too-many-tracks", &format!("the file exceeds the limit of {TRACKS_MAX} tracks")));
        }
        self.current = self.storms.len();
        self.ids.insert(Digest::of(id.as_bytes()), self.current);
        self.storms.push(Storm { line, nodes: Vec::new() });
        Ok(())
    }

    /// Adds a node to the current track.
    ///
    /// # Errors
    /// Fails with `not-ascending` or `too-many-nodes`.
    ///
    /// # Panics
    /// Panics if no track has been started.
    pub fn node(&mut self, found: ParsedNode) -> Result<(), Fault> {
        let storm = self.storms.get_mut(self.current).expect("a track was started");
        if !storm.nodes.is_empty() && matches!(found.time, Time::Step(hours) if hours < STEP_H_MIN) {
            return Err(fault(
                found.line,
                "not-ascending",
                "each track point must be at least one second after the previous one",
            ));
        }
        if self.node_count == NODES_MAX {
            return Err(fault(
                found.line,
                "too-many-nodes",
                &format!("the file exceeds the limit of {NODES_MAX} track points"),
            ));
        }
        self.node_count += 1;
        storm.nodes.push(found);
        Ok(())
    }

    fn finish(mut self, wind: Wind, warnings: &mut Warnings) -> Result<Tracks, Fault> {
        if self.storms.is_empty() {
            let none = Fault::new("no-tracks", "the file contains no tracks");
            return Err(self.warnings.faults().next().unwrap_or(none));
        }
        let nodes = Vec::with_capacity(self.node_count + self.storms.len());
        let mut tracks = Tracks { nodes, ..Tracks::default() };
        let mut is_any_used = false;
        for Storm { line, nodes } in self.storms {
            let mut parsed = sorted_by_time(nodes, &mut self.warnings)?;
            if parsed.len() > TRACK_NODES_MAX {
                let detail =
                    format!("track has {} track points, which exceeds the limit of {TRACK_NODES_MAX}", parsed.len());
                return Err(fault(line, "too-many-nodes", &detail));
            }
            gaps::fill(&mut parsed, wind, &mut self.warnings);
            is_any_used |= !parsed.is_empty();
            if parsed.is_empty() {
                let what = ("storm", "assigned zero loss because position or intensity data is missing");
                self.warnings.count("missing-pressure", what, format_args!("on line {line}"));
            }
            tracks.add(&parsed);
        }
        if !is_any_used {
            return Err(self.warnings.faults().next().expect("every unusable storm has a warning"));
        }
        warnings.append(self.warnings);
        Ok(tracks)
    }
}

/// Sorts nodes by time, drops duplicates and computes the time steps.
///
/// # Errors
/// Fails with `out-of-range` if a step is too long.
fn sorted_by_time(mut nodes: Vec<ParsedNode>, warnings: &mut Warnings) -> Result<Vec<ParsedNode>, Fault> {
    let at = |found: &ParsedNode| if let Time::At(at) = found.time { at } else { 0 };
    nodes.sort_by_key(at);
    let mut parsed: Vec<ParsedNode> = Vec::with_capacity(nodes.len());
    for mut found in nodes {
        let last = parsed.last().map(at);
        found.node.dt_h = match (found.time, last) {
            (_, None) => 0.0,
            (Time::Step(hours), _) => hours,
            (Time::At(at), Some(last)) => at.saturating_sub(last) as f64 / 3600.0,
        };
        if matches!(found.time, Time::At(at) if last == Some(at)) {
            let what = ("track point", "skipped because of a duplicate time");
            warnings.count("not-ascending", what, format_args!("on line {}", found.line));
            continue;
        }
        if found.node.dt_h > STEP_H_MAX {
            let detail = format!("time step of {:?} hours exceeds the limit of {STEP_H_MAX}", found.node.dt_h);
            return Err(fault(found.line, "out-of-range", &detail));
        }
        parsed.push(found);
    }
    Ok(parsed)
}

/// Returns the node count of a track of `hours` hours after resampling to `dt_h`.
pub fn resampled_count(hours: f64, dt_h: f64) -> f64 {
    libm::floor(hours / dt_h) + 1.0
}
