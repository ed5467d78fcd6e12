//! Results of `cat_model`: losses by return period.

use super::{Shown, float};
use crate::charts::curves;
use crate::components::{Properties, table_head};
use forge_api::summary::{grouped, large, rounded};
use maud::html;
use serde_json::Value;

pub fn show(document: &Value) -> Shown {
    let rows = |field: &str| document[field].as_array().cloned().unwrap_or_default();
    let (storms, years) = (rows("oep"), rows("aep"));
    let loss =
        |row: Option<&Value>, field: &str| row.and_then(|row| float(&row[field])).map_or_else(|| "–".into(), large);
    let places = |rows: &[Value], field: &str| -> Vec<(f64, f64)> {
        rows.iter().filter_map(|row| Some((row["return_period"].as_f64()?, float(&row[field])?))).collect()
    };
    let (one, all) = (places(&storms, "loss"), places(&years, "loss"));
    // Too few simulated years give no upper bound for long return periods.
    let bounded = &years[..years.iter().take_while(|row| float(&row["high"]).is_some()).count()];
    let band = [places(bounded, "low"), places(bounded, "high")];
    let interval = |row: Option<&Value>| match row.map(|row| (float(&row["low"]), float(&row["high"]))) {
        Some((Some(low), Some(high))) => format!("{} and {}", large(low), large(high)),
        Some((Some(low), None)) => format!("{}, no upper bound", large(low)),
        _ => "–".into(),
    };
    let figures = html! {
        @if let (Some(worst), true) = (one.last(), one.len() > 1) {
            figure {
                figcaption {
                    h2 { "Once in " (rounded(worst.0)) " years, one storm destroys at least " (large(worst.1)) }
                    "Loss by return period in years (log scale). "
                    @if all.len() > 1 {
                        span class="key f" {
                            "all storms of a year"
                            @if bounded.len() > 1 { ", with a 95 % band" }
                            @if bounded.len() > 1 && bounded.len() < years.len() { " as far as it has an upper bound" }
                        }
                    }
                    span class="key f-soft" { "the largest storm" }
                }
                (curves("Loss by return period", &all, &one, &band))
            }
        }
        section {
            h2 { "Losses by return period" }
            div class="scroll" {
                table {
                    (table_head(&[("Once in", ""), ("One storm loses", "num"), ("A year loses", "num"), ("95 % between", "num hide-sm")]))
                    tbody {
                        @for (at, row) in storms.iter().enumerate() {
                            tr {
                                th scope="row" {
                                    @if let Some(years) = row["return_period"].as_f64() { (rounded(years)) " years" }
                                }
                                td class="num" { (loss(Some(row), "loss")) }
                                td class="num" { (loss(years.get(at), "loss")) }
                                td class="num hide-sm" { (interval(years.get(at))) }
                            }
                        }
                    }
                }
            }
        }
    };
    let exposure = Properties::new()
        .add_if_some("Storms, with copies", document["cells"].as_u64().map(grouped))
        .add_if_some("Total value", float(&document["total_value"]).map(large));
    let side = vec![("Exposure", exposure)];
    let error = if float(&document["aal_stderr"]).is_some() { ", with its standard error" } else { "" };
    Shown { meaning: format!("Expected annual loss{error}"), figures, side, ..Shown::default() }
}
