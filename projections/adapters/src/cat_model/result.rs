//! The result document of a `cat_model` job.

use crate::fields::{Field, Type, number, optional, required};
use crate::results::format::{counted, grouped, large, rounded};
use crate::results::report::{Chart, Content, Report, Series, Summary, Table};
use crate::results::{Document, File, Float, Numbers, list_of, unsigned, warnings_field};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::Metadata;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

/// The result document of a `cat_model` job.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CatModelResult {
    pub cells: u64,
    pub total_value: Float,
    pub years: Option<f64>,
    pub elt: File,
    /// Losses after deductibles and limits.
    #[serde(flatten)]
    pub gross: Losses,
    /// Losses before deductibles and limits, or `None` if the exposure has no policy terms.
    pub ground_up: Option<Losses>,
    pub warnings: Vec<String>,
}

/// The statistics of one financial perspective.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Losses {
    pub aal: Float,
    pub aal_stderr: Float,
    pub oep: Vec<Loss>,
    pub frequency: Vec<Loss>,
    pub aep: Vec<AggregateLoss>,
    pub tvar: Vec<TailLoss>,
}

/// A point on an exceedance curve: the loss for a return period in years.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Loss {
    /// The return period, in years.
    #[serde(serialize_with = "integer_if_whole")]
    pub return_period: f64,
    pub loss: Float,
}

/// The AEP loss for a return period, with its 95% confidence interval.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct AggregateLoss {
    /// The return period, in years.
    #[serde(serialize_with = "integer_if_whole")]
    pub return_period: f64,
    pub loss: Float,
    pub low: Float,
    pub high: Float,
}

/// The TVaR for a return period, with its standard error.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct TailLoss {
    /// The return period, in years.
    #[serde(serialize_with = "integer_if_whole")]
    pub return_period: f64,
    pub loss: Float,
    pub stderr: Float,
}

/// Serializes a whole number of years as `100` rather than `100.0`.
fn integer_if_whole<S: Serializer>(years: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    let whole = *years as u64;
    if whole as f64 == *years { serializer.serialize_u64(whole) } else { serializer.serialize_f64(*years) }
}

impl Document for CatModelResult {
    const KIND: &'static str = "cat_model";

    fn fields() -> Vec<Field> {
        let float = |name, description| required(name, Float::describe(), description);
        let curve = |name, description, more: &[Field]| {
            let point =
                [required("return_period", number(), "Return period.").unit("years"), float("loss", "The loss.")];
            required(name, list_of(Type::Object([&point, more].concat())), description)
        };
        let interval = [
            float("low", "Lower bound of the 95% confidence interval."),
            float("high", "Upper bound; infinite if too few years were simulated."),
        ];
        let losses = vec![
            float("aal", "Average annual loss (AAL)."),
            float(
                "aal_stderr",
                "Standard error of the AAL. It reflects the perturbations only, not the length of the historical record, \
                 and is NaN without perturbed copies.",
            ),
            curve("oep", "Occurrence exceedance probability (OEP) curve: the largest event loss in a year.", &[]),
            curve("frequency", "Exceedance frequency curve: the event loss exceeded once per return period.", &[]),
            curve(
                "aep",
                "Aggregate exceedance probability (AEP) curve: the total loss in a year. Empty without `years_simulated`.",
                &interval,
            ),
            curve(
                "tvar",
                "Tail value at risk (TVaR): the mean annual loss beyond the AEP loss. Empty without `years_simulated`.",
                &[float("stderr", "Standard error; NaN if too few years were simulated.")],
            ),
        ];
        let mut fields = vec![
            required("cells", unsigned(), "Number of events: all tracks and their perturbed copies."),
            float("total_value", "Total value of the exposure."),
            optional("years", number(), "Length of the record that the rates are based on; `null` with `rates`.")
                .unit("years"),
            required(
                "elt",
                File::describe(),
                "Event loss table (ELT) as CSV, with each event's `storm_id`, annual `rate`, gross `loss` and `ground_up_loss`.",
            ),
        ];
        fields.extend(losses.clone());
        let ground_up = "Losses before deductibles and limits, if the exposure has any. The other losses are gross.";
        fields.extend([optional("ground_up", Type::Object(losses), ground_up), warnings_field()]);
        fields
    }

    fn numbers(&self) -> Numbers {
        let mut numbers = Numbers::new();
        for (prefix, losses) in [("", Some(&self.gross)), ("ground_up_", self.ground_up.as_ref())] {
            let Some(Losses { aal, aal_stderr, oep, aep, tvar, .. }) = losses else { continue };
            numbers.extend([(format!("{prefix}aal"), aal.0), (format!("{prefix}aal_stderr"), aal_stderr.0)]);
            numbers.extend(oep.iter().map(|point| (format!("{prefix}oep_{}", point.return_period), point.loss.0)));
            numbers.extend(aep.iter().map(|point| (format!("{prefix}aep_{}", point.return_period), point.loss.0)));
            numbers.extend(tvar.iter().map(|point| (format!("{prefix}tvar_{}", point.return_period), point.loss.0)));
        }
        numbers
    }

    fn summary(&self) -> Summary {
        let aal = self.gross.aal();
        Summary { unit: aal.unit + " per year", ..aal }
    }

    fn report(&self, _spec: &Value, _metadata: &Metadata) -> Report {
        let error = if self.gross.aal_stderr.finite().is_some() { " ± one standard error" } else { "" };
        let caption = format!("Average annual {}loss (AAL){error}", self.ground_up.as_ref().map_or("", |_| "gross "));
        let mut report = Report { caption, warnings: self.warnings.clone(), ..Report::default() };
        report.statistic("AAL", self.gross.aal().to_string());
        if let Some(ground_up) = &self.ground_up {
            report.statistic("Ground-up AAL", ground_up.aal().to_string());
        }
        report.statistic("Total exposure", large(self.total_value.0));
        report.statistic("Events", grouped(self.cells));
        report.file("elt", "Event loss table", "csv", self.elt);
        report.plot_hint = Some("submit the job with `return_periods=[10,50,100]` to get EP curves");
        let sections = match &self.ground_up {
            None => vec![("EP curves", &self.gross)],
            Some(ground_up) => vec![("Gross EP curves", &self.gross), ("Ground-up EP curves", ground_up)],
        };
        for (title, losses) in sections.into_iter().filter(|(_, losses)| !losses.oep.is_empty()) {
            report.section(title, Content::Chart(losses.chart(self.cells), losses.table()));
        }
        report
    }
}

impl Losses {
    fn aal(&self) -> Summary {
        Summary::estimate(self.aal.0, self.aal_stderr.finite())
    }

    /// Draws the AEP and OEP curves against the return period.
    fn chart(&self, events: u64) -> Chart {
        let aep = Series {
            name: "AEP (annual total), with 95% CI".into(),
            points: self.aep.iter().map(|row| [row.return_period, row.loss.0]).collect(),
            band: self.aep.iter().map(|row| [row.return_period, row.low.0, row.high.0]).collect(),
        };
        let oep = Series {
            name: "OEP (largest event)".into(),
            points: self.oep.iter().map(|row| [row.return_period, row.loss.0]).collect(),
            band: Vec::new(),
        };
        let mut notes = Vec::from([counted(events, "event"), format!("AAL {}", self.aal())]);
        if let Some(unbounded) = self.aep.iter().find(|row| row.high.finite().is_none()) {
            let years = rounded(unbounded.return_period);
            notes.push(format!("Too few simulated years for a CI at {years} years and beyond"));
        }
        Chart {
            x_label: "Return period (years)".into(),
            y_label: "Loss".into(),
            is_x_log: true,
            series: [aep, oep].into_iter().filter(|series| !series.points.is_empty()).collect(),
            notes,
            ..Chart::default()
        }
    }

    /// Tabulates the losses, with one row per return period.
    fn table(&self) -> Table {
        let mut rows = Vec::new();
        for (index, oep) in self.oep.iter().enumerate() {
            let mut row = vec![format!("{} years", rounded(oep.return_period)), large(oep.loss.0)];
            if let (Some(aep), Some(tvar)) = (self.aep.get(index), self.tvar.get(index)) {
                let interval = match aep.high.finite() {
                    Some(high) => format!("{} to {}", large(aep.low.0), large(high)),
                    None => format!("at least {}", large(aep.low.0)),
                };
                row.extend([large(aep.loss.0), interval, large(tvar.loss.0)]);
            }
            rows.push(row);
        }
        let mut columns = vec!["Return period", "OEP"];
        if !self.aep.is_empty() {
            columns.extend(["AEP", "AEP 95% CI", "TVaR"]);
        }
        Table { columns, rows, bars: Vec::new() }
    }
}
