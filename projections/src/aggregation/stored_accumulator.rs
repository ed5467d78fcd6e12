//! How the state stores an accumulator, the running aggregate of a stage's results. After a snapshot is loaded, an
//! accumulator stays encoded until the next result is merged into it.

use crate::adapter::{Accumulator, Estimate};
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A running aggregate of results (an accumulator), either decoded or still in its encoded form. Clones share the data
/// until one of them is changed.
#[derive(Clone, Debug)]
pub(crate) struct StoredAccumulator(Inner);

#[derive(Clone, Debug)]
enum Inner {
    Decoded(Arc<Box<dyn Accumulator>>),
    Encoded(Arc<[u8]>),
}

impl StoredAccumulator {
    pub fn new(accumulator: Box<dyn Accumulator>) -> Self {
        StoredAccumulator(Inner::Decoded(Arc::new(accumulator)))
    }

    /// Returns the canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        match &self.0 {
            Inner::Decoded(accumulator) => accumulator.encode(),
            Inner::Encoded(bytes) => bytes.to_vec(),
        }
    }

    /// Returns the accumulator's approximate memory use on this node, in bytes.
    pub fn bytes(&self) -> usize {
        match &self.0 {
            Inner::Decoded(accumulator) => accumulator.bytes(),
            Inner::Encoded(bytes) => bytes.len(),
        }
    }

    /// Returns a decoded copy of the accumulator, for use outside the state machine. Returns `None` if it is still
    /// encoded and `decode` fails.
    pub fn decoded(&self, decode: impl FnOnce(&[u8]) -> Option<Box<dyn Accumulator>>) -> Option<Box<dyn Accumulator>> {
        match &self.0 {
            Inner::Decoded(accumulator) => Some(accumulator.clone_box()),
            Inner::Encoded(bytes) => decode(bytes),
        }
    }

    /// Returns an estimate of the job's result from the results so far (see [`Accumulator::estimate`]). Returns `None`
    /// if there is no estimate, or if `decode` fails.
    pub(crate) fn estimate(&self, decode: impl FnOnce(&[u8]) -> Option<Box<dyn Accumulator>>) -> Option<Estimate> {
        match &self.0 {
            Inner::Decoded(accumulator) => accumulator.estimate(),
            Inner::Encoded(bytes) => decode(bytes)?.estimate(),
        }
    }

    /// Returns the accumulator so that results can be merged into it. It is first decoded, or copied if a clone shares
    /// it.
    ///
    /// # Panics
    /// If `decode` fails. The bytes come from a verified snapshot, so the adapter cannot read its own format.
    pub(crate) fn decoded_mut(
        &mut self,
        decode: impl FnOnce(&[u8]) -> Option<Box<dyn Accumulator>>,
    ) -> &mut dyn Accumulator {
        if let Inner::Encoded(bytes) = &self.0 {
            let accumulator = decode(bytes).expect("an adapter decodes the accumulators that it encoded");
            self.0 = Inner::Decoded(Arc::new(accumulator));
        }
        let Inner::Decoded(accumulator) = &mut self.0 else { unreachable!("decoded above") };
        // Copy the accumulator before changing it if another copy of the state shares it.
        if Arc::get_mut(accumulator).is_none() {
            *accumulator = Arc::new(accumulator.clone_box());
        }
        Arc::get_mut(accumulator).expect("just made unique").as_mut()
    }
}

impl Serialize for StoredAccumulator {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encode())
    }
}

impl<'de> Deserialize<'de> for StoredAccumulator {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<u8>::deserialize(deserializer).map(|bytes| StoredAccumulator(Inner::Encoded(bytes.into())))
    }
}
