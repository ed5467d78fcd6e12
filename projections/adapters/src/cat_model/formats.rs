//! Plans, payloads and results, encoded with postcard.

use super::groups::Grouping;
use super::mapping::Mapping;
use super::spec::{Format, Spec, Wind};
use super::terms::STEP_BYTES;
use super::texts::Texts;
use super::tracks::{ID_BYTES, NODE_BYTES};
use super::vulnerability::Vulnerability;
use crate::shard_size::EqualShards;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_spec::encoding;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Format version. Covers both the encodings and the model's arithmetic.
pub const FORMAT: u8 = 1;

/// Maximum number of cells per shard.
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
            vulnerability_by: spec.vulnerability_by.clone(),
            curve_names: spec.vulnerabilities.keys().cloned().collect(),
            group_by: spec.group_by.clone(),
        }
    }
}

/// The encoded tracks; see [`tracks`](super::tracks).
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct TrackBlob {
    pub blob: Digest,
    pub count: u32,
    pub nodes: u32,
    /// Upper bound on any wind speed, in m/s.
    pub wind_max: f64,
}

impl TrackBlob {
    /// Returns the offset of the index.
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

/// The encoded exposure; see [`exposure`](super::exposure).
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ExposureBlob {
    pub blob: Digest,
    pub points: u32,
    /// Number of steps of policy terms. Without any, gross and ground-up losses are equal.
    pub steps: u32,
    /// Correctly rounded total value.
    pub total_value: f64,
}

impl ExposureBlob {
    /// Returns the offset of the steps.
    pub fn steps_start(&self) -> u64 {
        u64::from(self.points) * POINT_BYTES as u64
    }

    /// Returns the size of the whole blob in bytes.
    pub fn bytes(&self) -> u64 {
        self.steps_start() + u64::from(self.steps) * STEP_BYTES as u64
    }
}

/// What the cost of the events depends on, summed over the tracks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Work {
    /// Nodes after resampling.
    pub nodes: u64,
    /// Time steps that have exposure within reach.
    pub near_steps: u64,
    /// Pairs of a time step and a point within its reach.
    pub pairs: u64,
}

/// The outcome of parsing both files, and the result of the shard that does it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Parsed {
    pub tracks: TrackBlob,
    pub exposure: ExposureBlob,
    /// The first and last year in which a storm starts, if the file says.
    pub years: Option<(i32, i32)>,
    pub work: Work,
    /// The largest number of nodes in a resampled track.
    pub track_nodes_max: u64,
    /// `None` if there are no warnings.
    pub warnings: Option<Texts>,
    /// The names of the groups' columns, and then the label of each group. `None` without `group_by`.
    pub labels: Option<Texts>,
}

impl Parsed {
    /// Returns all blobs that parsing has stored.
    pub fn blobs(&self) -> Vec<Digest> {
        [self.tracks.blob, self.exposure.blob].into_iter().chain(self.texts().map(|texts| texts.blob)).collect()
    }

    /// Returns the blobs of texts.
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
    /// Maximum shift of the first node along each axis, in degrees.
    pub max_shift_ini: f64,
    /// Maximum relative change in step length.
    pub max_dspeed_rel: f64,
    /// Maximum heading change, in radians per hour.
    pub max_ddirection: f64,
    /// Autocorrelation at a lag of one hour.
    pub autocorr_dspeed: f64,
    pub autocorr_ddirection: f64,
}

/// Model parameters for the ELT stage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Hazard {
    pub wind: Wind,
    /// The wind speed threshold, in m/s.
    pub threshold: f64,
    /// See [`Spec::curves`].
    pub curves: Vec<Vulnerability>,
    /// See [`Spec::dt_h`].
    pub dt_h: Option<f64>,
    /// `None` if there are no perturbed members.
    pub perturb: Option<Perturb>,
    pub seed: u64,
    pub stream: u64,
}

/// Maps cell numbers to `(track, member)` pairs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grid {
    pub tracks: u32,
    pub cells_per_track: u64,
    /// 0 if the original track is included, otherwise 1.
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

    /// Returns the track and member of a cell.
    pub fn cell(self, cell: u64) -> (u32, u32) {
        ((cell / self.cells_per_track) as u32, (cell % self.cells_per_track) as u32 + self.first_member)
    }
}

/// The plan of a stage.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// Parses files that are too large for the hub, in a single shard. The sizes are those of the tracks and exposure.
    Parse { files: Files, file_bytes: [u64; 2] },
    /// Computes the ELT.
    Events(Events),
    /// Simulates years from the ELT.
    Years(Years),
    /// A range of cells from another stage, used to resume a shard. Has a single shard, 0.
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
    /// The events that cause a loss; see [`EVENT_BYTES`].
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
        first: u64,
        count: u64,
    },
    Years {
        events: Digest,
        event_count: u64,
        seed: u64,
        stream: u64,
        first: u64,
        count: u64,
    },
}

/// The result of a shard of events or years: a cell count and the blob that holds the rows, followed by any
/// [records of groups](super::groups).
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
