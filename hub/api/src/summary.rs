//! Number formatting, shared with the result reports of `forge-adapters`.

pub use forge_adapters::results::format::{Estimate, estimate, grouped, large, rounded, rounded_to};

/// The label and value of a quantile in a result document. `None` for NaN and infinity.
pub fn quantile(one: &serde_json::Value) -> Option<(String, String)> {
    let (at, found) = (one["q"]["value"].as_f64()?, one["value"]["value"].as_f64()?);
    let name = if at == 0.5 { "Median".into() } else { format!("{} % are below", rounded(at * 100.0)) };
    Some((name, rounded_to(found, if one["exact"] == true { 6 } else { 3 })))
}
