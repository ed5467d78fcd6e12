//! Results of `climate_pca`: how much each mode explains.

use super::{Shown, files, floats, map};
use crate::charts::bar;
use crate::components::table_head;
use crate::layout::sentence;
use crate::pages::pictures::{FILE_BYTES_MAX, map_of};
use forge_api::job::Job;
use forge_api::summary::estimate;
use maud::html;
use serde_json::Value;

/// Modes that are drawn.
const MAPS_MAX: usize = 6;

pub fn show(job: &Job, document: &Value) -> Shown {
    let (shares, values) = (floats(&document["variance_fraction"]), floats(&document["eigenvalues"]));
    let errors = floats(&document["north_error"]);
    let most = shares.iter().copied().fold(0.0, f64::max).max(f64::MIN_POSITIVE);
    let count = shares.len().min(MAPS_MAX);
    let is_small = document["eofs"]["bytes"].as_u64().is_some_and(|bytes| bytes <= FILE_BYTES_MAX);
    let figures = html! {
        @if let Some(layout) = map_of(job).filter(|_| is_small) {
            section {
                h2 { "Where the data vary together" }
                p class="muted" {
                    span class="key f-above" { "above the mean" }
                    span class="key f-below" { "below it at the same time, or the other way round" }
                }
                div class="sheets" {
                    @for mode in 0..count {
                        @let name = format!("Mode {}, {:.1} %", mode + 1, shares[mode] * 100.0);
                        figure {
                            figcaption { (name) }
                            (map::show(&layout, &format!("/jobs/{}/pictures/eofs/{mode}", job.id), &name))
                        }
                    }
                }
                p class="muted small" { (sentence(&layout.note())) }
            }
        }
        section {
            h2 { "The first mode explains " (format!("{:.1}", shares.first().copied().unwrap_or(0.0) * 100.0)) " %" }
            div class="scroll" {
                table {
                    (table_head(&[("Mode", ""), ("Share of the variance", "wide"), ("Share", "num"), ("Variance", "num hide-sm")]))
                    tbody {
                        @for (mode, share) in shares.iter().enumerate() {
                            tr {
                                th scope="row" { (mode + 1) }
                                td class="wide" { (bar("f", share / most)) }
                                td class="num" { (format!("{:.1} %", share * 100.0)) }
                                td class="num hide-sm" {
                                    @if let (Some(value), Some(error)) = (values.get(mode), errors.get(mode)) {
                                        (estimate(*value, *error))
                                    }
                                }
                            }
                        }
                    }
                }
            }
        }
    };
    Shown { meaning: "of the variance of the data over time".into(), figures, ..files::show(job, document) }
}
