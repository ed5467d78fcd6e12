//! Ways to forge an exported log, each of which an audit has to catch.

use anyhow::{Context, Result, anyhow};
use forge_event::archive::{Header, Reader, Trailer, encode_header, encode_trailer};
use forge_event::{Event, EventBatch, codec};

/// Changes the batches of an export and recomputes all hashes, as an attacker would.
///
/// # Errors
/// Fails if the export is malformed, or `change` finds nothing to change.
pub fn forge(bytes: &[u8], change: fn(&mut Vec<EventBatch>) -> Option<()>) -> Result<Vec<u8>> {
    let mut reader = Reader::new(bytes).map_err(|e| anyhow!("{e}"))?;
    let header: Header = reader.header.clone();
    let mut batches = Vec::new();
    while let Some(step) = reader.next() {
        batches.push(step.map_err(|e| anyhow!("{e}")).context("reading the export")?.batch);
    }
    change(&mut batches).context("the log has nothing to alter")?;

    let mut head = header.before;
    let mut forged = encode_header(&header);
    for mut batch in batches {
        batch.expected = head;
        let frame = codec::encode_batch(&batch);
        head = head.after(&frame, batch.len());
        forged.extend_from_slice(&frame);
    }
    forged.extend_from_slice(&encode_trailer(&Trailer::between(&header.before, head)));
    Ok(forged)
}

/// Doubles the rate of the first payment.
#[allow(clippy::ptr_arg, reason = "all forgeries have one signature")]
pub fn raise_credit(batches: &mut Vec<EventBatch>) -> Option<()> {
    batches.iter_mut().flat_map(|batch| &mut batch.decisions).find_map(|event| {
        let Event::CreditAccrued(accrued) = event else { return None };
        accrued.rate.num *= 2;
        Some(())
    })
}

/// Forges the log by raising the option's strike price in the job's spec, so that the agents' results appear to be the
/// price of another option. Returns `None` if the log has no job.
#[allow(clippy::ptr_arg, reason = "all forgeries have one signature")]
pub fn raise_strike(batches: &mut Vec<EventBatch>) -> Option<()> {
    batches.iter_mut().flat_map(|batch| &mut batch.facts).find_map(|fact| {
        let Event::JobSubmitted(job) = &mut fact.event else { return None };
        job.spec = String::from_utf8_lossy(&job.spec).replace("\"strike\":100", "\"strike\":190").into_bytes();
        Some(())
    })
}

/// Ends the log before its first job.
pub fn drop_job(batches: &mut Vec<EventBatch>) -> Option<()> {
    let has_job = |batch: &EventBatch| batch.facts.iter().any(|fact| matches!(fact.event, Event::JobSubmitted(_)));
    batches.truncate(batches.iter().position(has_job)?);
    Some(())
}
