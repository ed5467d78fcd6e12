//! Plans, payloads and results, encoded with postcard.

use super::DOUBTS;
use super::groups::Grouping;
use super::mapping::Mapping;
use super::spec::{Format, Spec, Wind};
use super::terms::STEP_BYTES;
use super::texts::Texts;
use super::tracks::{ID_BYTES, NODE_BYTES};
use super::vulnerability::Vulnerability;
use crate::shard_size::EqualShards;
use crate::waivers::Tolerance;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Digest, FailureCode};
use forge_spec::encoding;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Format version. Covers both the encodings and the model's arithmetic.
pub const FORMAT: u8 = 1;

/// Maximum number of cells (events or simulated years) per shard.
pub const SHARD_CELLS_MAX: u64 = 1 << 18;

/// Maximum total annual event rate. Much higher, and the Poisson probability of zero events underflows.
pub const RATE_MAX: f64 = 600.0;
/// Size of an event in the input of the year simulation: its gross and ground-up loss, and its cumulative rate.
pub const EVENT_BYTES: usize = 24;
/// Size of a simulated year: its gross and ground-up loss.
pub const YEAR_BYTES: usize = 16;
/// Size of an encoded exposure point: three little-endian floats, two bytes and a `u32`.
pub const POINT_BYTES: usize = 30;

/// The input files, and the fields of the [`Spec`] that affect how they are read.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Files {
    pub tracks: Digest,
    pub tracks_format: Format,
    pub tracks_columns: Mapping,
    pub exposure: Digest,
    pub wind: Wind,
    /// The time step, in hours, that tracks are resampled to. See `Spec::dt_h`.
    pub dt_h: Option<f64>,
    pub strict: bool,
    pub waive: Vec<FailureCode>,
    /// Whether the spec gives each track's rate.
    pub has_rates: bool,
    pub vulnerability_by: Option<String>,
    /// The keys of the spec's `vulnerabilities`, in ascending order.
    pub curve_names: Vec<String>,
    pub group_by: Vec<String>,
}

impl Files {
    /// Extracts the input files and their parsing options from a spec.
    pub fn of(spec: &Spec) -> Files {
        let Spec { tracks, tracks_format, exposure, wind, dt_h, strict, .. } = *spec;
        Files {
            tracks,
            tracks_format,
            tracks_columns: spec.tracks_columns.clone(),
            exposure,
            wind,
            dt_h,
            strict,
            waive: spec.waive.clone(),
            has_rates: spec.rates.is_some(),
            vulnerability_by: spec.vulnerability_by.clone(),
            curve_names: spec.vulnerabilities.keys().cloned().collect(),
            group_by: spec.group_by.clone(),
        }
    }

    /// Returns which problems with the files the job tolerates.
    pub fn tolerance(&self) -> Tolerance<'_> {
        Tolerance { doubts: DOUBTS, is_strict: self.strict, waived: &self.waive }
    }
}

/// Describes the blob of encoded storm tracks: its digest, and how many tracks and track points (`nodes`) it holds. See
/// [`tracks`](super::tracks) for the layout.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct TrackBlob {
    pub blob: Digest,
    pub count: u32,
    pub nodes: u32,
    /// Upper bound on any wind speed, in m/s.
    pub wind_max: f64,
}

impl TrackBlob {
    /// Returns the byte offset of the blob's index, which says where each track ends.
    pub fn index_start(&self) -> u64 {
        u64::from(self.nodes) * NODE_BYTES as u64
    }

    /// Returns the offset of the storm IDs.
    pub fn ids_start(&self) -> u64 {
        self.index_start() + 4 * u64::from(self.count)
    }

    /// Returns the size of the whole blob in bytes.
    pub fn bytes(&self) -> u64 {
        self.ids_start() + ID_BYTES as u64 * u64::from(self.count)
    }
}

/// Describes the blob of encoded insured locations and their policy terms. See [`exposure`](super::exposure) for the
/// layout.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ExposureBlob {
    pub blob: Digest,
    pub points: u32,
    /// Total number of steps of policy terms, each of which applies a deductible, limit or share to a location. If
    /// there are none, gross and ground-up losses are equal.
    pub steps: u32,
    /// The total insured value of all locations, correctly rounded.
    pub total_value: f64,
}

impl ExposureBlob {
    /// Returns the byte offset of the policy terms, which follow the locations in the blob.
    pub fn steps_start(&self) -> u64 {
        u64::from(self.points) * POINT_BYTES as u64
    }

    /// Returns the size of the whole blob in bytes.
    pub fn bytes(&self) -> u64 {
        self.steps_start() + u64::from(self.steps) * STEP_BYTES as u64
    }
}

/// Counts from which the run time of the events is estimated, summed over all storm tracks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Work {
    /// Number of track points after the tracks have been resampled in time.
    pub nodes: u64,
    /// Number of time steps at which a storm is close enough to affect some insured location.
    pub near_steps: u64,
    /// Number of pairs of a time step and an insured location that the storm is then close enough to affect.
    pub pairs: u64,
}

/// The outcome of parsing the track file and the exposure file. If a shard parses them, this is the shard's result.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Parsed {
    pub tracks: TrackBlob,
    pub exposure: ExposureBlob,
    /// The first and last year in which a storm starts, if the file says.
    pub years: Option<(i32, i32)>,
    pub work: Work,
    /// The largest number of points in any track after resampling.
    pub track_nodes_max: u64,
    /// The blob with the warnings about the two files, or `None` if there are no warnings.
    pub warnings: Option<Texts>,
    /// The blob with the names of the `group_by` columns, and then each group's values in them. `None` without
    /// `group_by`.
    pub labels: Option<Texts>,
}

impl Parsed {
    /// Returns all blobs that parsing has stored.
    pub fn blobs(&self) -> Vec<Digest> {
        [self.tracks.blob, self.exposure.blob].into_iter().chain(self.texts().map(|texts| texts.blob)).collect()
    }

    /// Returns the blobs that hold the warnings and the group labels, if there are any.
    pub fn texts(&self) -> impl Iterator<Item = Texts> {
        self.warnings.into_iter().chain(self.labels)
    }

    /// Returns the number of years that the tracks span, if the file says.
    pub fn span(&self) -> Option<f64> {
        self.years.map(|(first, last)| f64::from(last) - f64::from(first) + 1.0)
    }
}

/// Random walk parameters for synthetic tracks.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Perturb {
    /// Maximum shift of a track's first point along each axis, in degrees.
    pub max_shift_ini: f64,
    /// Maximum relative change in the distance that the storm travels per time step.
    pub max_dspeed_rel: f64,
    /// Maximum heading change, in radians per hour.
    pub max_ddirection: f64,
    /// Autocorrelation of the speed perturbation at a lag of one hour.
    pub autocorr_dspeed: f64,
    pub autocorr_ddirection: f64,
}

/// Model parameters for the stage that computes the event loss table.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Hazard {
    pub wind: Wind,
    /// Wind speeds below this threshold, in m/s, are ignored.
    pub threshold: f64,
    /// The default vulnerability curve, and then the named ones. See [`Spec::curves`].
    pub curves: Vec<Vulnerability>,
    /// The time step, in hours, that tracks are resampled to. See [`Spec::dt_h`].
    pub dt_h: Option<f64>,
    /// How tracks are randomly perturbed, or `None` if the job uses only the original tracks.
    pub perturb: Option<Perturb>,
    pub seed: u64,
    pub stream: u64,
}

/// Numbers the events of a job. Maps each cell number to a `(track, member)` pair, where member 0 is the original track
/// and higher members are its perturbed copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grid {
    pub tracks: u32,
    pub cells_per_track: u64,
    /// The member number of each track's first event: 0 if the original track is included, and otherwise 1, which is
    /// its first perturbed copy.
    pub first_member: u32,
}

impl Grid {
    /// Creates the grid of events for this many tracks.
    pub fn new(spec: &Spec, tracks: u32) -> Grid {
        let first_member = if spec.include_original { 0 } else { 1 };
        Grid { tracks, cells_per_track: spec.cells_per_track(), first_member }
    }

    /// Returns the number of events across all tracks.
    pub fn cells(self) -> u64 {
        u64::from(self.tracks) * self.cells_per_track
    }

    /// Returns the track that a cell (an event) belongs to, and its member number, which is 0 for the original track
    /// and higher for a perturbed copy.
    pub fn cell(self, cell: u64) -> (u32, u32) {
        ((cell / self.cells_per_track) as u32, (cell % self.cells_per_track) as u32 + self.first_member)
    }
}

/// The fields of [`Files`] that a plan records. Only the shard needs the others, and its payload has them from the spec.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Files")]
struct PlannedFiles {
    tracks: Digest,
    tracks_format: Format,
    tracks_columns: Mapping,
    exposure: Digest,
    wind: Wind,
    dt_h: Option<f64>,
    strict: bool,
    #[serde(skip)]
    waive: Vec<FailureCode>,
    #[serde(skip)]
    has_rates: bool,
    vulnerability_by: Option<String>,
    curve_names: Vec<String>,
    group_by: Vec<String>,
}

/// The plan of a stage. Its encoding must not change, because a release applies the plans of earlier ones.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// Parses input files that are too large for the hub to parse, in a single shard. `file_bytes` has the sizes of the
    /// track file and the exposure file.
    Parse {
        #[serde(with = "PlannedFiles")]
        files: Files,
        file_bytes: [u64; 2],
    },
    /// Computes the event loss table, which has the loss of every storm.
    Events(Events),
    /// Simulates years by drawing events from the event loss table.
    Years(Years),
    /// A range of cells (events or years) of another stage, used to resume a shard from a checkpoint. This plan has a
    /// single shard, with index 0.
    Part { of: Box<Stage>, first: u64, count: u64 },
}

/// The first fields of a [`Stage`], which a job's metadata shows. They must not change, because the plans of finished
/// jobs of every version are read in this way.
#[derive(Clone, Copy, Debug, Deserialize)]
pub enum Outline {
    Parse,
    Events { shards: EqualShards, grid: Grid, tracks: TrackBlob, exposure: ExposureBlob },
    Years { shards: EqualShards, events: Digest, event_count: u64 },
}

impl Outline {
    /// Decodes the start of a plan.
    pub fn of(plan: &[u8]) -> Option<Outline> {
        postcard::from_bytes::<(u8, Outline)>(plan).ok().map(|(_, outline)| outline)
    }
}

/// The plan of the stage that computes the event loss table.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Events {
    pub shards: EqualShards,
    pub grid: Grid,
    pub parsed: Parsed,
    /// Estimated run time of one event.
    pub event_ns: u64,
    pub grouping: Option<Grouping>,
}

/// The plan of the stage that simulates years.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Years {
    pub shards: EqualShards,
    /// The blob that lists the events that cause a loss; see [`EVENT_BYTES`].
    pub events: Digest,
    pub event_count: u64,
    /// The total annual rate of the events that cause a loss.
    pub rate: f64,
    /// The smallest ground-up loss among the events that cause a loss, or 0 if there are none.
    pub loss_min: f64,
    /// The estimated time to simulate one year. It counts all events, because the number that cause a loss is reported
    /// by agents and cannot be trusted.
    pub year_ns: u64,
}

/// The payload of a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Payload {
    Parse(Files),
    Events {
        hazard: Hazard,
        grid: Grid,
        tracks: TrackBlob,
        exposure: ExposureBlob,
        grouping: Option<Grouping>,
        /// Whether the result lists each event's loss in each group.
        lists_groups: bool,
        first: u64,
        count: u64,
    },
    Years {
        events: Digest,
        event_count: u64,
        seed: u64,
        stream: u64,
        /// Whether the result lists the events of each year.
        lists_events: bool,
        first: u64,
        count: u64,
    },
}

/// The result of a shard of events or years: a cell count and the blob that holds the rows, followed by any
/// [exported rows](super::exports) and [records of groups](super::groups).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardResult {
    pub cells: u64,
    pub blob: Digest,
}

/// Maximum size of an encoded [`ShardResult`].
pub const RESULT_BYTES_MAX: u64 = 1 + 10 + 32;

/// Encodes a plan, payload or result.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    encoding::encode(&(FORMAT, value))
}

/// Decodes the output of [`encode`], or returns `None` if the bytes are not canonical.
pub fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    encoding::decode::<(u8, T)>(bytes).filter(|(format, _)| *format == FORMAT).map(|(_, value)| value)
}
