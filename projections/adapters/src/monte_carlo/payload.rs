//! The payload of a shard.

use super::model::Model;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Version of the encoding and of the models' arithmetic.
pub const FORMAT: u8 = 1;

/// The samples that a shard covers and the statistics to compute.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Payload {
    pub format: u8,
    pub model: Model,
    pub seed: u64,
    pub stream: u64,
    pub antithetic: bool,
    /// Index of the first sample.
    pub first: u64,
    /// Number of samples, at least 1.
    pub count: u64,
    /// Histogram bin edges, if a histogram is requested.
    pub edges: Option<Vec<f64>>,
    /// Whether to build quantile sketches.
    pub sketch: bool,
    /// How many of the smallest and of the largest samples the whole job needs for exact quantiles. A length is 0 if
    /// that tail is not needed.
    pub tail_lengths: [u64; 2],
    /// Number of samples in the whole job.
    pub samples: u64,
}

impl Payload {
    /// Encodes the payload for an agent.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("payloads are serializable")
    }

    /// Decodes a payload. Returns `None` if it is malformed or a kernel could not run it.
    pub fn decode(bytes: &[u8]) -> Option<Payload> {
        let (payload, rest) = postcard::take_from_bytes::<Payload>(bytes).ok()?;
        let is_valid = rest.is_empty()
            && payload.format == FORMAT
            && payload.edges.as_ref().is_none_or(|edges| edges.len() >= 2 && edges.is_sorted_by(|a, b| a < b))
            && payload.count >= 1
            && payload.first.checked_add(payload.count).is_some_and(|end| end <= payload.samples)
            && payload.tail_lengths.iter().all(|length| *length <= 2 * super::tail::TAIL_SAMPLES_MAX)
            && !(payload.antithetic && matches!(payload.model, Model::Bootstrap { .. }))
            && payload.model.is_valid();
        if is_valid { Some(payload) } else { None }
    }
}
