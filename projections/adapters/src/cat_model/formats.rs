//! Plans, payloads and results, encoded with postcard.

use super::spec::{Spec, Wind};
use super::tracks::Notes;
use super::vulnerability::Vulnerability;
use crate::encoding;
use crate::shard_size::EqualShards;
use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Format version. Covers both the encodings and the model's arithmetic.
pub const FORMAT: u8 = 1;

/// Maximum number of cells per shard. The hub loads a shard's whole blob to check it.
pub const SHARD_CELLS_MAX: u64 = 1 << 18;

/// Maximum total annual event rate. Much higher, and the Poisson probability of zero events underflows.
pub const RATE_MAX: f64 = 600.0;
/// Size of an event in the second stage's input: its loss and its cumulative rate.
pub const EVENT_BYTES: usize = 16;
/// Size of a simulated annual loss.
pub const YEAR_BYTES: usize = 8;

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
    /// In m/s.
    pub threshold: f64,
    pub vulnerability: Vulnerability,
    /// In hours.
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
    pub fn new(spec: &Spec, tracks: u32) -> Grid {
        Grid { tracks, cells_per_track: spec.cells_per_track(), first_member: u32::from(!spec.include_original) }
    }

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
    /// Computes the ELT.
    Events(Events),
    /// Simulates years from the ELT.
    Years(Years),
    /// A range of cells from another stage, used to resume a shard. Has a single shard, 0.
    Part { of: Box<Stage>, first: u64, count: u64 },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Events {
    pub shards: EqualShards,
    pub grid: Grid,
    /// The encoded input blobs.
    pub tracks: Digest,
    pub points: Digest,
    pub point_count: u32,
    /// Correctly rounded total exposure value.
    pub total_value: f64,
    /// Mean number of nodes per track, for cost estimates.
    pub nodes: u64,
    /// Upper bound on any wind speed, in m/s.
    pub wind_max: f64,
    pub notes: Notes,
    /// Warnings from parsing the input files.
    pub warnings: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Years {
    pub shards: EqualShards,
    /// Loss and cumulative rate of each event.
    pub events: Digest,
    pub event_count: u64,
    /// Total annual rate.
    pub rate: f64,
    /// Smallest positive event loss, or 0 if there is none.
    pub loss_min: f64,
}

/// The payload of a shard.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Payload {
    Events { hazard: Hazard, grid: Grid, tracks: Digest, points: Digest, point_count: u32, first: u64, count: u64 },
    Years { events: Digest, event_count: u64, seed: u64, stream: u64, first: u64, count: u64 },
}

/// The result of a shard: a cell count and the blob that holds the rows.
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
