//! Assertions for the demo, its reference price, and its forgeries.

use anyhow::{Context, Result, anyhow};
use forge_event::archive::{Header, Reader, Trailer, encode_header, encode_trailer};
use forge_event::{Event, EventBatch, codec};
use serde::de::DeserializeOwned;

/// A failed check. The demo prints it as a `FAIL demo` line and exits with code 9.
#[derive(Debug, thiserror::Error)]
#[error("{check}: {seen}, {expected}")]
pub struct Failed {
    /// A stable name that scripts can match on.
    pub check: &'static str,
    pub seen: String,
    pub expected: String,
}

impl Failed {
    pub fn new(check: &'static str, seen: impl Into<String>, expected: impl Into<String>) -> Failed {
        Failed { check, seen: seen.into(), expected: expected.into() }
    }
}

/// Returns [`Failed`] unless `holds`.
pub fn expect(
    holds: bool,
    check: &'static str,
    seen: impl std::fmt::Display,
    expected: impl std::fmt::Display,
) -> Result<(), Failed> {
    if holds { Ok(()) } else { Err(Failed::new(check, format!("got {seen}"), format!("expected {expected}"))) }
}

/// Parses a result document.
pub fn parse<T: DeserializeOwned>(document: &[u8]) -> Result<T, Failed> {
    serde_json::from_slice(document)
        .map_err(|error| Failed::new("result", error.to_string(), "expected a valid result"))
}

/// A European call option.
pub struct Call {
    pub spot: f64,
    pub strike: f64,
    pub rate: f64,
    pub volatility: f64,
    pub maturity: f64,
}

pub const CALL: Call = Call { spot: 100.0, strike: 100.0, rate: 0.05, volatility: 0.2, maturity: 1.0 };

/// Returns the Black–Scholes price of a European call without dividends.
///
/// Source: F. Black, M. Scholes, "The Pricing of Options and Corporate Liabilities", 1973, eq. 13.
pub fn black_scholes(c: &Call) -> f64 {
    let spread = c.volatility * c.maturity.sqrt();
    let d1 = ((c.spot / c.strike).ln() + (c.rate + c.volatility * c.volatility / 2.0) * c.maturity) / spread;
    let d2 = d1 - spread;
    c.spot * normal(d1) - c.strike * (-c.rate * c.maturity).exp() * normal(d2)
}

/// Evaluates the standard normal CDF by its Taylor series around 0.
///
/// Source: G. Marsaglia, "Evaluating the Normal Distribution", J. Stat. Softw. 11(4), 2004.
fn normal(x: f64) -> f64 {
    let mut sum = x;
    let mut term = x;
    let mut n = 1.0;
    // Add terms until they are too small to change the sum.
    while sum + term != sum {
        n += 2.0;
        term *= x * x / n;
        sum += term;
    }
    0.5 + sum * (-0.5 * x * x).exp() / (2.0 * std::f64::consts::PI).sqrt()
}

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

/// Raises the rate of the first payment.
#[allow(clippy::ptr_arg, reason = "all forgeries have one signature")]
pub fn raise_credit(batches: &mut Vec<EventBatch>) -> Option<()> {
    batches.iter_mut().flat_map(|batch| &mut batch.decisions).find_map(|event| {
        let Event::CreditAccrued(accrued) = event else { return None };
        accrued.rate.num += 1;
        Some(())
    })
}

/// Makes the agents' results look like the price of another option.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn black_scholes_matches_the_textbook_price() {
        // The closed form, evaluated with 50-digit arithmetic; textbooks quote 10.4506.
        assert!((black_scholes(&CALL) - 10.450583572185565).abs() < 1e-12);
    }
}
