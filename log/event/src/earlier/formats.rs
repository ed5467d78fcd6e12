//! How each cluster format's events differ from those of the next format. A table never changes once the next format
//! has been released.

use super::{Reader, encoded};
use crate::{AgentId, Digest, Event, JobId, PoolSpec, PostReason, ProviderId, Recheck, RequeueReason, ResultRun};
use crate::{ShardIndex, Verify};
use alloc::vec::Vec;
use serde::Deserialize;
use serde::de::value::Error;
use serde::de::{DeserializeOwned, Error as _};

/// Reads a field as the earlier format has written it, and returns today's encoding of it.
type Conversion = fn(&mut Reader<'_>) -> Result<Vec<u8>, Error>;
/// A struct, one of its fields, and how that field is read.
type Difference = (&'static str, &'static str, Conversion);

/// The differences between each format and the next, starting with format 1. Format 5 has only added types of events.
const DIFFERENCES: [&[Difference]; 3] = [FORMAT_1, FORMAT_2, FORMAT_3];

const FORMAT_1: &[Difference] = &[
    ("AgentExcluded", "task", absent),
    ("AgentExcluded", "attempt", absent),
    ("TrustLevelRequested", "dishonest", absent),
    ("TrustLevelRequested", "refund", absent),
    ("PricesChanged", "gpu_weight", absent),
    ("PoolPolled", "spec", |reader| encoded(&reader.converted::<PoolSpec>()?)),
    ("PoolSpec", "host_count", absent),
    // Only format 2 has a third field in a recheck.
    ("JobSubmitted", "recheck", |reader| encoded(&reader.unchanged::<Option<Recheck>>()?)),
];

const FORMAT_2: &[Difference] = &[
    ("BlobRecorded", "is_pack", absent),
    ("JobSubmitted", "verify", verify_of_format_2),
    ("JobSubmitted", "input_jobs", absent),
    ("JobSubmitted", "is_borrowed", absent),
    ("JobSubmitted", "recheck", recheck_of_format_2),
    ("CheckpointReceived", "question", absent),
    ("CreditReturned", "hub_share", absent),
    ("ResultReceived", "results", list::<ResultRun>),
    ("ResultRun", "place", absent),
    ("ResultRun", "question", absent),
    ("ShardRequeued", "reason", requeue_reason_of_format_2),
];

const FORMAT_3: &[Difference] = &[
    ("AgentJoined", "process", absent),
    ("ShardReportedFailed", "never_started", absent),
    ("CreditPosted", "reason", post_reason_of_format_3),
];

/// Returns how a format's field is read, or `None` if it has today's encoding.
pub(super) fn conversion(format: u8, name: &str, field: &str) -> Option<Conversion> {
    let mut since = DIFFERENCES.iter().skip(usize::from(format.saturating_sub(1))).copied().flatten();
    since.find(|difference| (difference.0, difference.1) == (name, field)).map(|difference| difference.2)
}

/// Returns today's number of the event type that has this `number` in `format`.
pub(super) fn event_number(format: u8, number: u32) -> u32 {
    // Format 3 has given these two numbers to other types.
    let name = match (format, number) {
        (2, 120) => "failures.confirmed",
        (2, 121) => "dispute.ended",
        _ => return number,
    };
    Event::TYPES.iter().position(|(known, _)| *known == name).expect("no type of event is ever removed") as u32
}

/// Reads a field that the format lacks. A zero byte stands for 0, `false`, `None` or an empty list.
#[expect(clippy::unnecessary_wraps, reason = "it is a `Conversion`")]
fn absent(_: &mut Reader<'_>) -> Result<Vec<u8>, Error> {
    Ok(alloc::vec![0])
}

/// Reads a list of structs that have changed.
fn list<T: DeserializeOwned + serde::Serialize>(reader: &mut Reader<'_>) -> Result<Vec<u8>, Error> {
    let length: usize = reader.unchanged()?;
    encoded(&(0..length).map(|_| reader.converted()).collect::<Result<Vec<T>, Error>>()?)
}

fn verify_of_format_2(reader: &mut Reader<'_>) -> Result<Vec<u8>, Error> {
    #[derive(Deserialize)]
    enum Earlier {
        None,
        Standard,
        High,
        Critical,
        Redundant { percent: u8 },
        Quorum { _copies: u8, agree: u8 },
    }
    encoded(&reader.unchanged::<Option<Earlier>>()?.map(|verify| match verify {
        Earlier::None => Verify::None,
        Earlier::Standard => Verify::Standard,
        Earlier::High => Verify::HIGH,
        Earlier::Critical => Verify::Critical,
        Earlier::Redundant { percent } => Verify::Redundant { percent },
        Earlier::Quorum { agree, .. } => Verify::Quorum { agree },
    }))
}

/// Drops the copy that a recheck had of the results that it was to be compared with.
fn recheck_of_format_2(reader: &mut Reader<'_>) -> Result<Vec<u8>, Error> {
    type Earlier = (JobId, Vec<(ShardIndex, AgentId)>, Vec<(Digest, Option<ProviderId>)>);
    encoded(&reader.unchanged::<Option<Earlier>>()?.map(|(job, tasks, _)| Recheck { job, tasks }))
}

/// Format 2 has a reason between `probed` and `compared`, for a task that runs again because its failure may have been
/// the fault of an agent that has since been excluded. That is a case of `probed` now.
fn requeue_reason_of_format_2(reader: &mut Reader<'_>) -> Result<Vec<u8>, Error> {
    let number: u32 = reader.unchanged()?;
    encoded(&if number > RequeueReason::Probed as u32 { number - 1 } else { number })
}

fn post_reason_of_format_3(reader: &mut Reader<'_>) -> Result<Vec<u8>, Error> {
    let reasons = [PostReason::Verified, PostReason::Expired, PostReason::Forgotten];
    encoded(reasons.get(reader.unchanged::<usize>()?).ok_or_else(|| Error::custom("unknown reason"))?)
}
