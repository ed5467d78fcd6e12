//! The result of a job, as each kind needs it.

mod blas;
mod cat_model;
mod climate_pca;
mod ffmpeg;
mod files;
mod map;
mod monte_carlo;

use crate::components::Properties;
use crate::layout::sentence;
use crate::session::Session;
use crate::spec_form::inline_code;
use forge_api::job::Job;
use forge_api::summary::grouped;
use maud::{Markup, html};
use serde_json::Value;

/// What a page shows of a result.
#[derive(Default)]
pub struct Shown {
    /// What the number is, as a sentence.
    pub meaning: String,
    /// What the reader must know before using the result.
    pub warnings: Vec<String>,
    /// Charts and pictures.
    pub figures: Markup,
    /// Headings and numbers for the side of the page.
    pub side: Vec<(&'static str, Properties)>,
}

impl Shown {
    pub async fn of(session: &Session, job: &Job, document: &Value) -> Shown {
        let spec = job.request.as_ref().and_then(|request| request.get("spec")).unwrap_or(&Value::Null);
        let mut shown = match job.kind.as_str() {
            "monte_carlo" => monte_carlo::show(job, spec, document),
            "cat_model" => cat_model::show(document),
            "climate_pca" => climate_pca::show(job, document),
            "ffmpeg" => ffmpeg::show(job, spec, document),
            "blas" => blas::show(session, job, spec, document).await,
            _ => Shown::default(),
        };
        let warnings = document["warnings"].as_array().into_iter().flatten();
        shown.warnings.extend(warnings.filter_map(Value::as_str).map(String::from));
        shown
    }

    pub fn warnings(&self) -> Markup {
        html! {
            @if !self.warnings.is_empty() {
                ul #warnings class="alerts" {
                    @for warning in &self.warnings {
                        li {
                            p { strong class="status warn" { "Warning" } " " (inline_code(&sentence(warning))) }
                        }
                    }
                }
            }
        }
    }

    pub fn side(&self) -> Markup {
        html! {
            @for (heading, rows) in &self.side {
                section {
                    h2 { (heading) }
                    (rows)
                }
            }
        }
    }
}

/// Warnings about so many values that are not a number, and so many infinite ones.
fn not_finite(values: &str, nan_count: u64, infinite_count: u64) -> Vec<String> {
    let counts = [(nan_count, "not a number (NaN)"), (infinite_count, "infinite")];
    let found = counts.into_iter().filter(|(count, _)| *count > 0);
    found.map(|(count, what)| format!("{values} that are {what}: {}", grouped(count))).collect()
}

/// A float of a result document. `None` for NaN, infinity, and if it is absent.
pub fn float(value: &Value) -> Option<f64> {
    value["value"].as_f64()
}

/// The floats of a list.
pub fn floats(list: &Value) -> Vec<f64> {
    list.as_array().into_iter().flatten().map(|item| float(item).unwrap_or(f64::NAN)).collect()
}
