//! Storm tracks, parsed from any format, and their binary form for agents.

use super::gaps;
use super::geo::wrapped;
use super::spec::{Format, Wind};
use super::table::{Row, each_row, fault};
use super::{hurdat2, ibtracs, track_csv};
use crate::warnings::Warnings;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault};

/// Most tracks of a job.
pub const TRACKS_MAX: usize = 1 << 18;
/// Most nodes of all tracks.
pub const NODES_MAX: usize = 1 << 20;
/// Most nodes of a track, also after resampling.
pub const TRACK_NODES_MAX: usize = 1 << 14;
/// Size of a node in the binary form: seven floats. Units: bytes.
pub const NODE_BYTES: usize = 56;
/// Range of valid pressures. Units: hPa.
pub const PRESSURE: (f64, f64) = (800.0, 1100.0);
/// Highest valid wind. Units: kn.
pub const VMAX_KN_MAX: f64 = 250.0;
/// Largest valid radius of maximum wind. Units: nautical miles.
pub const RMAX_NM_MAX: f64 = 1000.0;
/// Shortest and longest time between two nodes. Units: hours.
pub const STEP_H_MIN: f64 = 1.0 / 3600.0;
pub const STEP_H_MAX: f64 = 10_000.0;
/// Longer steps cause a warning. Units: hours.
pub const GAP_H: f64 = 12.0;

/// A storm at one time. Unknown values are NaN.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Node {
    /// Hours since the previous node; 0 for the first one.
    pub dt_h: f64,
    /// Units: degrees north.
    pub lat: f64,
    /// Units: degrees east, from -180 to below 180.
    pub lon: f64,
    /// Maximum wind. Units: kn.
    pub vmax_kn: f64,
    /// Central pressure, at most the environmental pressure. Units: hPa.
    pub pcen: f64,
    /// Environmental pressure. Units: hPa.
    pub penv: f64,
    /// Radius of maximum wind, above 0 if known. Units: nautical miles.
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
    /// From the columns of a row.
    pub fn new(line: u64, time: Time, [lat, lon, vmax_kn, pcen, penv, rmax_nm]: [Option<f64>; 6]) -> ParsedNode {
        let known = |value: Option<f64>| value.unwrap_or(f64::NAN);
        let node = Node {
            dt_h: 0.0,
            lat: known(lat),
            lon: wrapped(known(lon)),
            vmax_kn: known(vmax_kn),
            pcen: known(pcen),
            penv: known(penv),
            // Some files write 0 for an unknown radius.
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
    /// Seconds since a fixed date.
    At(i64),
}

/// Numbers of oddities that cause a warning in the result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Notes {
    /// Nodes whose central pressure is above the environmental pressure.
    pub capped: u32,
    /// Tracks with one node, which have no wind.
    pub single: u32,
    /// Steps longer than [`GAP_H`].
    pub gaps: u32,
}

/// All tracks of a job, in the order of the file.
#[derive(Debug, Default)]
pub struct Tracks {
    nodes: Vec<Node>,
    /// Index after the last node of each track.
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

    /// Adds a track. A track without nodes gets one node without wind, because rates and the event loss table refer to tracks by index.
    fn add(&mut self, seen: &[ParsedNode]) {
        const NOWHERE: Node =
            Node { dt_h: 0.0, lat: 0.0, lon: 0.0, vmax_kn: 0.0, pcen: 1010.0, penv: 1010.0, rmax_nm: f64::NAN };
        self.notes.single += u32::from(seen.len() == 1);
        if seen.is_empty() {
            self.nodes.push(NOWHERE);
        }
        for ParsedNode { node, .. } in seen {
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

    /// The nodes of each track.
    pub fn each(&self) -> impl Iterator<Item = &[Node]> {
        let starts = core::iter::once(0).chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, end)| &self.nodes[start as usize..*end as usize])
    }

    /// The binary form: the end of each track (u32), then the floats of the nodes, all little-endian.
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

/// Decodes a node of the binary form.
pub fn decode_node(bytes: &[u8; NODE_BYTES]) -> Node {
    let [dt_h, lat, lon, vmax_kn, pcen, penv, rmax_nm] = super::elt::floats(bytes);
    Node { dt_h, lat, lon, vmax_kn, pcen, penv, rmax_nm }
}

/// Errors that concern one row. Official best tracks have a few, so these rows are left out with a warning, as in tropycal.
const ROW_FAULTS: [&str; 5] = ["bad-line", "bad-number", "bad-time", "not-finite", "out-of-range"];

/// Parses a file of tracks.
///
/// # Errors
/// The first error, with its line; or why no storm can be used.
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
            builder.warnings.count(fault.code, "rows that do not read: left out", format_args!("in {}", fault.detail));
            Ok(())
        }
        read => read,
    })?;
    rows.end(&mut builder);
    builder.finish(wind, warnings)
}

/// Parses the rows of one format.
pub trait FormatReader {
    /// # Errors
    /// An error in this row.
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault>;

    /// Called after the last row.
    fn end(&mut self, _builder: &mut Builder) {}
}

#[derive(Debug)]
struct Storm {
    /// First line of the storm.
    line: u64,
    nodes: Vec<ParsedNode>,
}

/// Collects the nodes of tracks.
#[derive(Debug, Default)]
pub struct Builder {
    storms: Vec<Storm>,
    /// Index of each storm by its id.
    ids: BTreeMap<String, usize>,
    /// Index of the storm that nodes are added to.
    current: usize,
    node_count: usize,
    pub warnings: Warnings,
}

impl Builder {
    /// True if nodes are added to the track with this id.
    pub fn is_current(&self, id: &str) -> bool {
        self.ids.get(id).is_some_and(|storm| *storm == self.current)
    }

    /// Starts a track.
    ///
    /// # Errors
    /// `duplicate-track`, `bad-line` without an id, `too-many-tracks`.
    pub fn start(&mut self, line: u64, id: &str) -> Result<(), Fault> {
        if self.ids.contains_key(id) {
            let shown = crate::faults::shown(id);
            let detail =
                format!("track `{shown}` stood further up: the nodes of a track stand together, and its id is its own");
            return Err(fault(line, "duplicate-track", &detail));
        }
        self.resume(line, id)
    }

    /// Starts a track, or continues the one with this id.
    ///
    /// # Errors
    /// `bad-line` without an id, `too-many-tracks`.
    pub fn resume(&mut self, line: u64, id: &str) -> Result<(), Fault> {
        if id.is_empty() {
            return Err(fault(line, "bad-line", "a track has an id"));
        }
        if let Some(storm) = self.ids.get(id) {
            self.current = *storm;
            return Ok(());
        }
        if self.storms.len() == TRACKS_MAX {
            return Err(fault(line, "too-many-tracks", &format!("a job has at most {TRACKS_MAX} tracks")));
        }
        self.current = self.storms.len();
        self.ids.insert(id.into(), self.current);
        self.storms.push(Storm { line, nodes: Vec::new() });
        Ok(())
    }

    /// Adds a node to the current track.
    ///
    /// # Errors
    /// `not-ascending`, `too-many-nodes`.
    ///
    /// # Panics
    /// If no track was started.
    pub fn node(&mut self, found: ParsedNode) -> Result<(), Fault> {
        let storm = self.storms.get_mut(self.current).expect("a track was started");
        if !storm.nodes.is_empty() && matches!(found.time, Time::Step(hours) if hours < STEP_H_MIN) {
            return Err(fault(found.line, "not-ascending", "a node is at least a second later than the one before it"));
        }
        if self.node_count == NODES_MAX {
            return Err(fault(found.line, "too-many-nodes", &format!("a job has at most {NODES_MAX} nodes")));
        }
        self.node_count += 1;
        storm.nodes.push(found);
        Ok(())
    }

    fn finish(mut self, wind: Wind, warnings: &mut Warnings) -> Result<Tracks, Fault> {
        if self.storms.is_empty() {
            let none = Fault::new("no-tracks", "there is no track in it");
            return Err(self.warnings.faults().next().unwrap_or(none));
        }
        let mut tracks = Tracks::default();
        let mut is_any_used = false;
        for Storm { line, nodes } in self.storms {
            let mut seen = in_time(nodes, &mut self.warnings)?;
            if seen.len() > TRACK_NODES_MAX {
                let detail = format!("this track has {} nodes; at most {TRACK_NODES_MAX} are taken", seen.len());
                return Err(fault(line, "too-many-nodes", &detail));
            }
            gaps::fill(&mut seen, wind, &mut self.warnings);
            is_any_used |= !seen.is_empty();
            if seen.is_empty() {
                let what = "storms with neither pressures nor winds, or without positions: they have no loss";
                self.warnings.count("missing-pressure", what, format_args!("from line {line} on"));
            }
            tracks.add(&seen);
        }
        if !is_any_used {
            return Err(self.warnings.faults().next().expect("a storm that is not used has a warning"));
        }
        warnings.append(self.warnings);
        Ok(tracks)
    }
}

/// Sorts nodes by time, and computes the hours between them.
///
/// # Errors
/// `out-of-range` if a step is too long.
fn in_time(mut nodes: Vec<ParsedNode>, warnings: &mut Warnings) -> Result<Vec<ParsedNode>, Fault> {
    let at = |found: &ParsedNode| if let Time::At(at) = found.time { at } else { 0 };
    nodes.sort_by_key(at);
    let mut seen: Vec<ParsedNode> = Vec::with_capacity(nodes.len());
    for mut found in nodes {
        let last = seen.last().map(at);
        found.node.dt_h = match (found.time, last) {
            (_, None) => 0.0,
            (Time::Step(hours), _) => hours,
            (Time::At(at), Some(last)) => at.saturating_sub(last) as f64 / 3600.0,
        };
        if matches!(found.time, Time::At(at) if last == Some(at)) {
            let what = "nodes at the time of another one of their track: left out";
            warnings.count("not-ascending", what, format_args!("in line {}", found.line));
            continue;
        }
        if found.node.dt_h > STEP_H_MAX {
            let detail = format!("a step has at most {STEP_H_MAX} hours, this one {:?}", found.node.dt_h);
            return Err(fault(found.line, "out-of-range", &detail));
        }
        seen.push(found);
    }
    Ok(seen)
}

/// Number of nodes after resampling a track of this many hours at steps of `dt_h`.
pub fn resampled_count(hours: f64, dt_h: f64) -> f64 {
    libm::floor(hours / dt_h) + 1.0
}
