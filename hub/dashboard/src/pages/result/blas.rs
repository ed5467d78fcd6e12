//! Results of `blas`: the size of the matrix, its extremes, and a picture of its entries.

use super::{Shown, files, not_finite};
use crate::components::Properties;
use crate::pages::pictures::{FILE_BYTES_MAX, ResultArray, size};
use crate::session::Session;
use forge_api::job::Job;
use forge_api::readable::value;
use forge_api::summary::{grouped, rounded};
use maud::html;
use serde_json::Value;

pub async fn show(session: &Session, job: &Job, spec: &Value, document: &Value) -> Shown {
    let meaning = match spec["op"].as_str().unwrap_or_default() {
        "cholesky" => "Size of the lower triangular matrix L, with A = L·Lᵀ",
        "syrk" => "Size of the product A·Aᵀ",
        "gemv" => "Length of the product of matrix and vector",
        _ => "Size of the product A·B",
    };
    let shown = Shown { meaning: meaning.into(), ..files::show(job, document) };
    let small = document["C"]["bytes"].as_u64().is_some_and(|bytes| bytes <= FILE_BYTES_MAX);
    let Some(digest) = document["C"]["digest"].as_str().filter(|_| small) else { return shown };
    let Ok(loaded) = ResultArray::of(session, digest).await else { return shown };
    let Some((first, _)) = loaded.matrix(0) else { return shown };
    let entries = &loaded.array.values;
    let ends = |better: fn(f64, f64) -> f64| entries.iter().copied().reduce(better).map(rounded);
    let count = |is: fn(&&f64) -> bool| entries.iter().filter(is).count() as u64;
    let warnings = not_finite("entries", count(|entry| entry.is_nan()), count(|entry| entry.is_infinite()));
    let extremes = Properties::new()
        .add("Type", value(&document["dtype"]))
        .add_if_some("Smallest", ends(f64::min))
        .add_if_some("Largest", ends(f64::max));
    let figures = html! {
        figure {
            figcaption {
                h2 { "Entries between " (ends(f64::min).unwrap_or_default()) " and " (ends(f64::max).unwrap_or_default()) }
                span class="key f-above" { "above zero" }
                " "
                span class="key f-below" { "below zero" }
                "The strongest colour is "
                (rounded(size(first)))
                @if entries.len() > first.len() {
                    ". The picture shows the first of " (grouped((entries.len() / first.len()) as u64)) " matrices"
                }
                "."
            }
            img class="sheet" src={ "/jobs/" (job.id) "/pictures/C/0" } alt="Entries of the matrix as colours";
        }
    };
    let mut shown = Shown { figures, warnings, ..shown };
    shown.side.insert(0, ("Entries", extremes));
    shown
}
