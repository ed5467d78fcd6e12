//! The option that the demo prices: its job, and its exact price to compare the result with.

use serde_json::{Value, json};

/// A European call option.
pub struct Call {
    pub spot: f64,
    pub strike: f64,
    pub rate: f64,
    pub volatility: f64,
    pub maturity: f64,
}

pub const CALL: Call = Call { spot: 100.0, strike: 100.0, rate: 0.05, volatility: 0.2, maturity: 1.0 };

/// The share of results that the job asks to have spot-checked.
const SPOT_CHECK_PERCENT: u8 = 20;

/// Returns the submission that prices [`CALL`] by simulation. Without `shard_cells`, the hub chooses the shards' size.
pub fn job(samples: u64, shard_cells: Option<u64>) -> Value {
    let params = json!({
        "spot": CALL.spot, "strike": CALL.strike, "rate": CALL.rate, "dividend_yield": 0.0,
        "volatility": CALL.volatility, "maturity": CALL.maturity, "option": "call",
    });
    let spec = json!({"model": "european", "params": params, "samples": samples, "seed": 42});
    let verify = json!({"mode": "redundant", "percent": SPOT_CHECK_PERCENT});
    json!({"kind": "monte_carlo", "name": "european call", "spec": spec, "shard_cells": shard_cells, "verify": verify})
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn black_scholes_matches_the_textbook_price() {
        // The closed form, evaluated with 50-digit arithmetic; textbooks quote 10.4506.
        assert!((black_scholes(&CALL) - 10.450583572185565).abs() < 1e-12);
    }
}
