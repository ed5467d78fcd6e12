//! Events, and the bytes in which they are stored. `README.md` describes every event and format.
#![no_std]

extern crate alloc;

pub mod archive;
pub mod batch;
pub mod chain;
pub mod change;
pub mod codec;
pub mod decision;
pub mod digest;
pub mod event;
pub mod fact;
pub mod gpu;
pub mod id;
mod json;
pub mod limits;
pub mod merkle;
pub mod payout;
pub mod quota;
mod read;
pub mod runs;
pub mod seal;
pub mod time;
pub mod unit;
pub mod verification;

pub use batch::{EventBatch, Fact, RequestOrigin, RulesVersion};
pub use chain::Head;
pub use change::{JobChange, JobChanged};
pub use decision::*;
pub use digest::Digest;
pub use event::{Event, Nature};
pub use fact::*;
pub use gpu::Gpus;
pub use id::*;
pub use payout::*;
pub use quota::*;
pub use runs::{Run, Runs};
pub use time::{DurationMs, Timestamp};
pub use unit::{Credits, Rate};
pub use verification::{VerificationChanged, VerificationSetting};
