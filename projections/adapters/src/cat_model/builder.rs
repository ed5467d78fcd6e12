//! Collects the rows of a track file, whatever its format, and turns them into complete tracks.

use super::doubts::Flaws;
use super::formats::Files;
use super::gaps;
use super::geo::wrapped;
use super::header::Header;
use super::spec::Wind;
use super::table::{Row, fault};
use super::tracks::{ID_BYTES, NODES_MAX, Node, ParsedNode, STEP_H_MAX, TRACK_NODES_MAX, TRACKS_MAX, millionths};
use crate::warnings::Warnings;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};

/// A gap of more than this many hours between two points of a storm track produces a warning.
const GAP_H: f64 = 12.0;
/// Two points that are more than this many hours apart probably belong to different storms.
const STORM_GAP_H: f64 = 72.0;
/// Names of columns that hold the annual rate of a track.
const RATES: [&str; 4] = ["rate", "annual_rate", "frequency", "weight"];
/// A track point without wind, which replaces the whole track of a storm whose position or intensity is missing. The
/// track cannot be dropped, because rates and the event loss table refer to tracks by their index.
const CALM: Node = Node { dt_h: 0.0, lat: 0.0, lon: 0.0, vmax_kn: 0.0, pcen: 1010.0, penv: 1010.0, rmax_nm: f64::NAN };

/// A parser for one track file format.
pub trait FormatReader {
    /// Parses one row and adds it to `builder`.
    ///
    /// # Errors
    /// Fails if the row is invalid.
    fn row(&mut self, row: &Row<'_>, builder: &mut Builder) -> Result<(), Fault>;

    /// Called after the last row.
    ///
    /// # Errors
    /// Fails if the rows do not fit together.
    fn end(&mut self, _builder: &mut Builder) -> Result<(), Fault> {
        Ok(())
    }
}

/// The time of a point on a storm track, in either of the forms that track files use.
#[derive(Clone, Copy, Debug)]
pub enum Time {
    /// Hours since the previous point of the track.
    Step(f64),
    /// Seconds since any fixed time.
    At(i64),
}

/// A row of a track file in compact form. All rows are kept in memory, because the rows of different storms may be
/// interleaved.
#[derive(Clone, Copy, Debug)]
struct Record {
    storm: u32,
    line: u32,
    seconds: i64,
    fields: [i32; 6],
}

#[derive(Clone, Copy, Debug)]
struct Storm {
    /// Line number of the storm's first row.
    line: u64,
    /// The time of the storm's latest row.
    seconds: Option<i64>,
}

/// Memory needed for each row while a track file is parsed.
pub const RECORD_BYTES: u64 = size_of::<Record>() as u64;
/// Memory budgeted for each storm while tracks are parsed, in addition to its rows and its ID.
pub const STORM_BYTES: u64 = 160;

/// Returns the maximum number of rows in a track file of this size. Real rows are longer than 16 bytes.
pub fn rows_max(file_bytes: u64) -> u64 {
    (file_bytes / 2 + 1).min((file_bytes / 16).clamp(1 << 16, NODES_MAX as u64))
}

/// Collects the rows of a track file and assembles them into tracks.
#[derive(Debug)]
pub struct Builder {
    pub wind: Wind,
    has_rates: bool,
    records: Vec<Record>,
    records_max: usize,
    storms: Vec<Storm>,
    /// Index of each storm by the digest of its ID, which may be as long as a row.
    ids: BTreeMap<Digest, usize>,
    /// The ID of each storm as the event loss table shows it, one per line.
    pub labels: String,
    /// Index and ID of the storm being parsed.
    current: (usize, String),
    /// The first and last year in which a storm starts.
    pub years: Option<(i32, i32)>,
    pub warnings: Warnings,
    pub flaws: Flaws,
    /// The error in the first row that was skipped as malformed.
    pub first_malformed: Option<Fault>,
}

impl Builder {
    /// Creates a builder with room for the rows of a file of this size.
    pub fn new(files: &Files, file_bytes: u64) -> Builder {
        let records_max = rows_max(file_bytes) as usize;
        Builder {
            wind: files.wind,
            has_rates: files.has_rates,
            records: Vec::with_capacity(records_max),
            records_max,
            storms: Vec::new(),
            ids: BTreeMap::new(),
            labels: String::new(),
            current: (0, String::new()),
            years: None,
            warnings: Warnings::default(),
            flaws: Flaws::default(),
            first_malformed: None,
        }
    }

    /// Warns that columns of the file are ignored, except those for which `is_known` returns true, given the column's
    /// index and normalized name. A column is a doubt if it seems to hold something that the model would otherwise
    /// estimate.
    ///
    /// `is_read` says whether some column is read for the maximum wind, the central pressure, the environmental
    /// pressure and the radius of maximum wind.
    pub fn report_unknown(&mut self, header: &Header, is_read: [bool; 4], is_known: impl Fn(usize, &str) -> bool) {
        let [has_vmax, has_pcen, has_penv, has_rmax] = is_read;
        let lacks_vmax = !has_vmax && self.wind.needs_vmax();
        let mut unknown = Vec::new();
        let mut rates = Vec::new();
        let mut quantities = Vec::new();
        for (at, name) in header.names().iter().enumerate() {
            let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
            let is_needed = (lacks_vmax && has(&["vmax", "wind"]))
                || (!has_pcen && has(&["pcen", "pressure", "slp"]) && !has(&["environmental"]))
                || (!has_penv && has(&["penv"]))
                || (!has_rmax && has(&["rmw", "rmax", "radius"]));
            if !self.has_rates && RATES.contains(&name.as_str()) {
                rates.push(at);
            } else if is_needed {
                quantities.push(at);
            } else if !name.is_empty() && !is_known(at, name) {
                unknown.push(at);
            }
        }
        let name_it = "; if one holds a wind, pressure or radius, name it as in `vmax_kn`, `pcen_hpa` or `rmax_km`";
        for (columns, code, fix) in [
            (rates, FailureCode::IgnoredQuantity, "; use `rates=@rates.npy`"),
            (quantities, FailureCode::IgnoredQuantity, name_it),
            (unknown, FailureCode::IgnoredColumn, ""),
        ] {
            if !columns.is_empty() {
                self.warnings.add(code, format!("ignored track columns: {}{fix}", header.listed(&columns)));
            }
        }
    }

    pub fn has_rows(&self) -> bool {
        !self.records.is_empty()
    }

    /// Whether `id` is the track being parsed.
    pub fn is_current(&self, id: &str) -> bool {
        let (_, current_id) = &self.current;
        !id.is_empty() && current_id == id
    }

    /// Starts a track.
    ///
    /// # Errors
    /// Fails with `duplicate_track`, or like [`Builder::resume`].
    pub fn start(&mut self, line: u64, id: &str) -> Result<(), Fault> {
        let is_new = self.resume(line, id)?;
        if is_new {
            return Ok(());
        }
        let shown = forge_spec::faults::excerpt(id);
        let detail = format!("duplicate track `{shown}`; track IDs must be unique and each track's rows contiguous");
        Err(fault(line, FailureCode::DuplicateTrack, &detail))
    }

    /// Starts a track, or continues the one with this ID. Returns whether it is new.
    ///
    /// # Errors
    /// Fails with `bad_line` if the ID is empty, or with `too_many_tracks`.
    pub fn resume(&mut self, line: u64, id: &str) -> Result<bool, Fault> {
        if id.is_empty() {
            return Err(fault(line, FailureCode::BadLine, "missing track ID"));
        }
        let index = *self.ids.entry(Digest::of(id.as_bytes())).or_insert(self.storms.len());
        let is_new = index == self.storms.len();
        if is_new {
            self.start_labelled(line, id)?;
        }
        self.current = (index, id.into());
        Ok(is_new)
    }

    /// Starts a track whose ID may be empty, and need not be unique.
    ///
    /// # Errors
    /// Fails with `too_many_tracks`.
    pub fn start_labelled(&mut self, line: u64, id: &str) -> Result<(), Fault> {
        if self.storms.len() == TRACKS_MAX {
            return Err(fault(
                line,
                FailureCode::TooManyTracks,
                &format!("the file exceeds the limit of {TRACKS_MAX} tracks"),
            ));
        }
        // A shortened or altered ID could be taken for that of another storm.
        if id.len() > ID_BYTES || id.contains('\n') {
            let what = format!("left out of the event loss table for exceeding {ID_BYTES} bytes or one line");
            self.warnings.count(FailureCode::LongId, ("storm ID", &what), format_args!("on line {line}"));
        } else {
            self.labels.push_str(id);
        }
        self.labels.push('\n');
        self.current = (self.storms.len(), String::new());
        self.storms.push(Storm { line, seconds: None });
        Ok(())
    }

    /// Records the year in which a storm starts.
    pub fn starts_in(&mut self, year: Option<i32>) {
        if let Some(year) = year {
            self.years = Some(self.years.map_or((year, year), |(first, last)| (first.min(year), last.max(year))));
        }
    }

    /// Adds a point to the current storm track. `fields` are the fields of [`Node`] that follow `dt_h`, with `None` for
    /// a missing value.
    ///
    /// # Errors
    /// Fails with `not_ascending` or `too_many_nodes`.
    ///
    /// # Panics
    /// Panics if no track has been started.
    pub fn node(&mut self, line: u64, time: Time, fields: [Option<f64>; 6]) -> Result<(), Fault> {
        let storm = self.storms.get_mut(self.current.0).expect("a track was started");
        let seconds = match (time, storm.seconds) {
            (Time::At(seconds), _) => seconds,
            (Time::Step(_), None) => 0,
            // The step is rounded to whole seconds, and must not round to zero.
            (Time::Step(hours), Some(before)) if hours * 3600.0 >= 0.5 => before + (hours * 3600.0 + 0.5) as i64,
            (Time::Step(_), Some(_)) => {
                let detail = "each track point must be at least one second after the previous one";
                return Err(fault(line, FailureCode::NotAscending, detail));
            }
        };
        if self.records.len() == self.records_max {
            let detail = format!("the file exceeds the limit of {} track points", self.records_max);
            return Err(fault(line, FailureCode::TooManyNodes, &detail));
        }
        storm.seconds = Some(seconds);
        let [lat, lon, vmax_kn, pcen, penv, rmax_nm] = fields.map(|value| value.unwrap_or(f64::NAN));
        // Some files use 0 for a missing radius.
        let rmax_nm = if rmax_nm >= 1e-6 { rmax_nm } else { f64::NAN };
        let fields = millionths([lat, wrapped(lon), vmax_kn, pcen, penv, rmax_nm]);
        self.records.push(Record { storm: self.current.0 as u32, line: line as u32, seconds, fields });
        Ok(())
    }

    /// Returns the tracks in file order, each with the line on which it starts. The track of a storm without a usable
    /// position or intensity is a single point without wind.
    ///
    /// An item fails with `too_many_nodes` if the track has too many points, or with `out_of_range` if a time step is
    /// too long.
    pub fn tracks(&mut self) -> impl Iterator<Item = Result<Track, Fault>> + '_ {
        self.records.sort_unstable_by_key(|record| (record.storm, record.seconds, record.line));
        let mut rest = &self.records[..];
        let wind = self.wind;
        let warnings = &mut self.warnings;
        self.storms.iter().zip(0..).map(move |(storm, index)| {
            let records;
            (records, rest) = rest.split_at(rest.iter().take_while(|record| record.storm == index).count());
            track(storm.line, records, wind, warnings)
        })
    }
}

/// A track with its gaps filled, and its values rounded as in the binary encoding.
#[derive(Debug)]
pub struct Track {
    pub line: u64,
    pub nodes: Vec<Node>,
    pub is_usable: bool,
}

/// Turns the sorted rows of the storm that starts on `line` into a track, and warns about what had to be repaired.
fn track(line: u64, records: &[Record], wind: Wind, warnings: &mut Warnings) -> Result<Track, Fault> {
    if records.len() > TRACK_NODES_MAX {
        let detail = format!("track has {} track points, which exceeds the limit of {TRACK_NODES_MAX}", records.len());
        return Err(fault(line, FailureCode::TooManyNodes, &detail));
    }
    let mut parsed = with_time_steps(records, warnings)?;
    gaps::fill(&mut parsed, wind, warnings);
    let mut warn = |code, what, line: u64| warnings.count(code, what, format_args!("on line {line}"));
    if parsed.is_empty() {
        warn(
            FailureCode::MissingPressure,
            ("storm", "assigned zero loss because position or intensity data is missing"),
            line,
        );
        return Ok(Track { line, nodes: alloc::vec![CALM], is_usable: false });
    }
    if parsed.len() == 1 {
        warn(FailureCode::TooFewNodes, ("track", "with a single point: no wind computed"), line);
    }
    for ParsedNode { line, node } in &mut parsed {
        if node.pcen > node.penv {
            node.pcen = node.penv;
            warn(
                FailureCode::OutOfRange,
                ("track point", "with central pressure above ambient: deficit set to 0"),
                *line,
            );
        }
        if node.dt_h > GAP_H {
            warn(
                FailureCode::LongStep,
                ("track segment", "longer than 12 hours, as when two storms share an ID"),
                *line,
            );
        }
    }
    Ok(Track {
        line,
        // Encoding and decoding rounds each node to the precision in which it is stored.
        nodes: parsed.iter().map(|parsed| Node::decode(&parsed.node.encode())).collect(),
        is_usable: true,
    })
}

/// Computes the time steps of rows that are sorted by time, and drops duplicates.
fn with_time_steps(records: &[Record], warnings: &mut Warnings) -> Result<Vec<ParsedNode>, Fault> {
    let mut parsed = Vec::with_capacity(records.len());
    let mut latest: Option<&Record> = None;
    for record in records {
        let line = u64::from(record.line);
        if let Some(kept) = latest.filter(|kept| kept.seconds == record.seconds) {
            let (code, text) = if kept.fields == record.fields {
                (FailureCode::NotAscending, "skipped because of a duplicate time")
            } else {
                (FailureCode::AmbiguousTrack, "skipped for conflicting with another of the same storm and time")
            };
            warnings.count(code, ("track point", text), format_args!("on line {line}"));
            continue;
        }
        let previous = latest.replace(record);
        let node = Node::new(previous.map_or(0, |previous| record.seconds - previous.seconds), record.fields);
        if node.dt_h > STORM_GAP_H {
            let what = ("track segment", "longer than 72 hours; give each storm its own ID");
            warnings.count(FailureCode::AmbiguousTrack, what, format_args!("on line {line}"));
        }
        if node.dt_h > STEP_H_MAX {
            let detail = format!("time step of {:?} hours exceeds the limit of {STEP_H_MAX}", node.dt_h);
            return Err(fault(line, FailureCode::OutOfRange, &detail));
        }
        parsed.push(ParsedNode { line, node });
    }
    Ok(parsed)
}
