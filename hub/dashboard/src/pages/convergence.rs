//! The convergence chart: a job's running estimate against its sample count.

use crate::charts;
use crate::session::Session;
use forge_api::Problem;
use forge_api::convergence::{Convergence, Estimate};
use forge_api::job::Job;
use forge_spec::results::format::{estimate, grouped};
use forge_spec::results::report::{Chart, Series, Table, Z_95};
use maud::Html;

const POINTS_MIN: usize = 3;

/// Charts how a job's estimate converges as samples come in. Returns `None` if the job's kind has no running estimate,
/// or if there are too few results to chart.
pub async fn show(session: &Session, job: &Job) -> Result<Option<Html>, Problem> {
    let has_estimate = forge_adapters::result_format(&job.kind).is_some_and(|format| format.has_running_estimate);
    if !has_estimate || job.progress.succeeded < POINTS_MIN as u64 {
        return Ok(None);
    }
    let convergence = session.api.get_if_allowed::<Convergence>(format!("/v1/jobs/{}/convergence", job.id)).await?;
    let estimates = convergence.map_or_else(Vec::new, |convergence| convergence.data);
    if estimates.len() < POINTS_MIN {
        return Ok(None);
    }

    let last = &estimates[estimates.len() - 1];
    let band =
        |point: &Estimate| [point.samples as f64, point.value - Z_95 * point.error, point.value + Z_95 * point.error];
    let series = Series {
        name: "Mean of the samples, with 95% CI".into(),
        points: estimates.iter().map(|point| [point.samples as f64, point.value]).collect(),
        band: estimates.iter().map(band).collect(),
    };
    // The y axis covers all confidence intervals but the first, which has few samples and can be so wide that the rest
    // of the curve would look flat.
    let half_range =
        estimates[1..].iter().map(|point| (point.value - last.value).abs() + Z_95 * point.error).fold(0.0, f64::max);
    let so_far = format!("Mean {} (SE) after {} samples", estimate(last.value, last.error), grouped(last.samples));
    let chart = Chart {
        x_label: "Samples".into(),
        is_x_log: true,
        y_range: Some([last.value - half_range, last.value + half_range]),
        series: vec![series],
        notes: if job.result.is_none() { vec![so_far] } else { Vec::new() },
        ..Chart::default()
    };
    let rows =
        estimates.iter().map(|point| vec![grouped(point.samples), estimate(point.value, point.error).to_string()]);
    let table = Table { columns: vec!["Samples", "Mean ± SE"], rows: rows.collect(), bars: Vec::new() };
    Ok(Some(charts::chart("Convergence", &chart, &table, false)))
}
