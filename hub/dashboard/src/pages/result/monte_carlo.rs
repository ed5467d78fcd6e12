//! Results of `monte_carlo`: what was estimated, how the samples are distributed, and their quantiles.

use super::{Shown, float, floats, not_finite};
use crate::charts::{figure, histogram};
use crate::components::Properties;
use forge_api::job::Job;
use forge_api::readable::{counted, value};
use forge_api::summary::{grouped, quantile, rounded};
use maud::{Markup, html};
use serde_json::Value;

/// The finding of a histogram: where this share of the samples lies.
const MOST: f64 = 0.8;

pub fn show(job: &Job, spec: &Value, document: &Value) -> Shown {
    let quantiles = document["quantiles"].as_array().into_iter().flatten().filter_map(quantile);
    let rows = quantiles.fold(Properties::new(), |rows, (name, value)| rows.add(name, value));
    let rows = rows
        .add_if_some("Smallest", float(&document["min"]).map(rounded))
        .add_if_some("Largest", float(&document["max"]).map(rounded));
    let count = |field: &str| document[field].as_u64().unwrap_or(0);
    let warnings = not_finite("samples", count("nan"), count("inf"));
    let has_error = float(&document["mean"]).and(float(&document["stderr"])).is_some();
    let meaning = meaning(spec) + if has_error { " The second number is the standard error." } else { "" };
    Shown { meaning, warnings, figures: distribution(job, document), side: vec![("Samples", rows)] }
}

/// What the mean is, in words.
fn meaning(spec: &Value) -> String {
    let (params, samples) = (&spec["params"], value(&spec["samples"]));
    let of = |name: &str| value(&params[name]);
    let option = |kind: &str| {
        format!("Price of {kind} {} with strike {} on a share at {}", of("option"), of("strike"), of("spot"))
    };
    let what = match spec["model"].as_str().unwrap_or_default() {
        "pi" => "Estimate of π".into(),
        "european" => option("a European"),
        "heston" => option("a European") + ", with Heston's volatility",
        "asian" => option("an Asian"),
        "barrier" => option("a barrier") + &format!(", knocked {} at {}", of("knock"), of("barrier")),
        "integral" => format!("Integral of {}", of("expression")),
        "expr" => format!("Expected value of {}", of("expression")),
        "portfolio_var" => "Mean return of the portfolio".into(),
        "bootstrap" => format!("Mean of the {} over random resamples", of("statistic")),
        other => format!("Mean of {other}"),
    };
    format!("{what}, from {samples} samples.")
}

fn distribution(job: &Job, document: &Value) -> Markup {
    let hist = &document["hist"];
    let (edges, counts) = (floats(&hist["edges"]), hist["counts"].as_array());
    let counts: Vec<f64> = counts.into_iter().flatten().filter_map(Value::as_f64).collect();
    let total = document["samples"].as_f64().filter(|total| *total > 0.0);
    let (Some(total), true) = (total, edges.len() > 1 && edges.len() == counts.len() + 1) else {
        return html! {
            p class="muted" {
                "This job did not ask for a histogram. "
                a href={ "/jobs/new?from=" (job.id) "&histogram=yes" } { "Run it again with one" }
                " to see how the samples are distributed."
            }
        };
    };
    let shares: Vec<f64> = counts.iter().map(|count| count / total).collect();
    let finding = match densest(&shares) {
        Some((first, last)) => {
            let share: f64 = shares[first..=last].iter().sum();
            let (from, to) = (rounded(edges[first]), rounded(edges[last + 1]));
            format!("{:.0} % of the samples lie between {from} and {to}", share * 100.0)
        }
        None => "Most samples lie outside the bins".into(),
    };
    let outside = hist["under"].as_u64().unwrap_or(0) + hist["over"].as_u64().unwrap_or(0);
    // The area of a bar is its share: else wide bins would look more likely than narrow ones.
    let widths: Vec<f64> = edges.windows(2).map(|bin| bin[1] - bin[0]).collect();
    let narrowest = widths.iter().copied().fold(f64::INFINITY, f64::min);
    let heights: Vec<f64> = shares.iter().zip(&widths).map(|(share, width)| share * narrowest / width).collect();
    let mut unit = match widths.iter().all(|width| *width < narrowest * 1.001) {
        true => "Share of the samples by value".into(),
        false => format!("Share of the samples in each {} of value", rounded(narrowest)),
    };
    if outside > 0 {
        unit += &format!("; {} lie outside", counted(outside, "sample"));
    }
    let mean = float(&document["mean"]).map(|mean| (mean, format!("mean {}", rounded(mean))));
    let chart = histogram("Histogram of the samples", &edges, &heights, mean);
    let rows = edges.windows(2).zip(&counts).map(|(bin, count)| {
        vec![rounded(bin[0]), rounded(bin[1]), grouped(*count as u64), format!("{:.2} %", count / total * 100.0)]
    });
    figure(&finding, &unit, chart, &["From", "To", "Samples", "Share"], &rows.collect::<Vec<_>>())
}

/// The shortest row of bins that hold [`MOST`] of the samples.
fn densest(shares: &[f64]) -> Option<(usize, usize)> {
    let (mut best, mut first, mut sum) = (None, 0, 0.0);
    for (last, share) in shares.iter().enumerate() {
        sum += share;
        while first < last && sum - shares[first] >= MOST {
            sum -= shares[first];
            first += 1;
        }
        if sum >= MOST && best.is_none_or(|(from, to)| last - first < to - from) {
            best = Some((first, last));
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_densest_bins_hold_most_samples() {
        assert_eq!(densest(&[0.1, 0.5, 0.35, 0.05]), Some((1, 2)));
        assert_eq!(densest(&[1.0]), Some((0, 0)));
        assert_eq!(densest(&[0.1, 0.1]), None);
    }
}
