//! The result document of a `cat_model` job.

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::Metadata;
use forge_spec::fields::{Field, Type, number, optional, required};
use forge_spec::results::format::{counted, estimate, grouped, interval, large, rounded};
use forge_spec::results::report::{Chart, Content, Report, Series, Summary, Table};
use forge_spec::results::{Document, File, Float, Numbers, list_of, unsigned, warnings_field};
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
    /// A CSV file with the losses of each group of locations. This field, `group_count` and `largest_groups` are `None`
    /// without `group_by`.
    pub groups: Option<File>,
    pub group_count: Option<u64>,
    pub largest_groups: Option<Vec<Group>>,
    /// The CSV files that the spec's `export` asks for.
    pub ylt: Option<File>,
    pub group_elt: Option<File>,
    pub warnings: Vec<String>,
}

/// The gross average annual loss of a group of locations.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Group {
    /// The group's value in each column of `group_by`.
    pub label: Vec<String>,
    pub aal: Float,
    pub aal_stderr: Float,
}

/// The loss statistics of a job, either gross (after deductibles and limits) or ground-up (before them).
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Losses {
    pub aal: Float,
    pub aal_stderr: Float,
    pub oep: Vec<Loss>,
    pub frequency: Vec<Loss>,
    pub aep: Vec<Loss>,
    pub tvar: Vec<TailLoss>,
}

/// A point on an exceedance curve: the loss for a return period, with its 95% confidence interval.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Loss {
    /// The return period, in years.
    #[serde(serialize_with = "integer_if_whole")]
    pub return_period: f64,
    pub loss: Float,
    pub low: Option<Float>,
    pub high: Option<Float>,
}

/// The tail value at risk (TVaR) for a return period, with its standard error. That is the mean loss of the worst
/// `1/return_period` of years.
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
        let interval = |presence: fn(&'static str, Type, &'static str) -> Field| {
            let low = "Lower bound of the 95% confidence interval. It covers the synthetic tracks, or without them the \
                length of the record, and the simulated years.";
            let high = "Upper bound of the 95% confidence interval; infinite if there are too few events or \
                simulated years.";
            [presence("low", Float::describe(), low), presence("high", Float::describe(), high)]
        };
        let losses = vec![
            float("aal", "Average annual loss (AAL)."),
            float(
                "aal_stderr",
                "Standard error of the AAL. It reflects the perturbations only, not the length of the historical \
                 record, and is NaN without synthetic tracks.",
            ),
            curve(
                "oep",
                "Occurrence exceedance probability (OEP) curve: the largest event loss in a year.",
                &interval(optional),
            ),
            curve(
                "frequency",
                "Exceedance frequency curve: the event loss exceeded once per return period.",
                &interval(optional),
            ),
            curve(
                "aep",
                "Aggregate exceedance probability (AEP) curve: the total loss in a year. Empty without `years_simulated`.",
                &interval(required),
            ),
            curve(
                "tvar",
                "Tail value at risk (TVaR): the mean annual loss beyond the AEP loss. Empty without `years_simulated`.",
                &[float("stderr", "Standard error of the TVaR; NaN if there are too few events or simulated years.")],
            ),
        ];
        let mut fields = vec![
            required("cells", unsigned(), "Number of events: all tracks and their perturbed copies."),
            float("total_value", "Total value of the exposure."),
            optional(
                "years",
                number(),
                "Number of years that the track file represents; `null` if the spec gives `rates`.",
            )
            .unit("years"),
            required(
                "elt",
                File::describe(),
                "Event loss table (ELT) as CSV, with each event's `storm_id`, annual `rate`, gross `loss` and `ground_up_loss`.",
            ),
        ];
        fields.extend(losses.clone());
        let ground_up = "Losses before deductibles and limits, if the exposure has any. The other losses are gross.";
        let group = vec![
            required("label", list_of(Type::String), "The group's value in each column of `group_by`."),
            float("aal", "The group's gross AAL."),
            float("aal_stderr", "Standard error of the group's AAL; NaN without synthetic tracks."),
        ];
        fields.extend([
            optional("ground_up", Type::Object(losses), ground_up),
            optional(
                "groups",
                File::describe(),
                "Losses by group as CSV: the columns of `group_by`, `aal`, `aal_stderr`, `ground_up_aal` and \
                 `ground_up_aal_stderr`. The correctly rounded sum of the groups' AALs equals the job's AAL.",
            ),
            optional("group_count", unsigned(), "Number of groups of locations that `group_by` defines."),
            optional("largest_groups", list_of(Type::Object(group)), "The 10 groups with the largest gross AAL."),
            optional(
                "ylt",
                File::describe(),
                "With `export=ylt`, the year loss table as CSV, with a row for each damaging event of each simulated \
                 year: `year` (from 1), `track`, `member`, `loss` and `ground_up_loss`.",
            ),
            optional(
                "group_elt",
                File::describe(),
                "With `export=group_elt`, a row of CSV for each group that an event damages: the columns of \
                 `group_by`, `track`, `member`, `rate`, `loss` and `ground_up_loss`.",
            ),
            warnings_field(),
        ]);
        fields
    }

    fn numbers(&self, _spec_json: &[u8]) -> Numbers {
        let mut numbers = Numbers::new();
        for (prefix, losses) in [("", Some(&self.gross)), ("ground_up_", self.ground_up.as_ref())] {
            let Some(Losses { aal, aal_stderr, oep, aep, tvar, .. }) = losses else { continue };
            numbers.extend([(format!("{prefix}aal"), aal.0), (format!("{prefix}aal_stderr"), aal_stderr.0)]);
            for (curve, points) in [("oep", oep), ("aep", aep)] {
                for point in points {
                    let name = format!("{prefix}{curve}_{}", point.return_period);
                    let [low, high] = point.bounds().unwrap_or([f64::NAN; 2]);
                    numbers.push((name.clone(), point.loss.0));
                    numbers.extend([(format!("{name}_low"), low), (format!("{name}_high"), high)]);
                }
            }
            for point in tvar {
                let name = format!("{prefix}tvar_{}", point.return_period);
                numbers.extend([(name.clone(), point.loss.0), (format!("{name}_stderr"), point.stderr.0)]);
            }
        }
        numbers
    }

    fn summary(&self, _spec_json: &[u8]) -> Summary {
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
        let has_synthetic_tracks = self.gross.aal_stderr.finite().is_some();
        if !has_synthetic_tracks && self.gross.oep.iter().any(Loss::is_uncertain) {
            report.explain_errors("from the length of the record and the simulated years");
        } else if has_synthetic_tracks || !self.gross.tvar.is_empty() {
            report
                .explain_errors("from the synthetic tracks and simulated years, and not from the length of the record");
        }
        report.statistic("Total exposure", large(self.total_value.0));
        report.statistic("Events", grouped(self.cells));
        report.file("elt", "Event loss table", "csv", self.elt);
        if let Some(file) = self.ylt {
            report.file("ylt", "Year loss table", "csv", file);
        }
        if let Some(file) = self.group_elt {
            report.file("group_elt", "Event losses by group", "csv", file);
        }
        report.plot_hint = Some("submit the job with `return_periods=[10,50,100]` to get EP curves");
        let sections = match &self.ground_up {
            None => vec![("EP curves", &self.gross)],
            Some(ground_up) => vec![("Gross EP curves", &self.gross), ("Ground-up EP curves", ground_up)],
        };
        for (title, losses) in sections.into_iter().filter(|(_, losses)| !losses.oep.is_empty()) {
            report.section(title, Content::Chart(losses.chart(self.cells), losses.table()));
        }
        if let (Some(file), Some(count), Some(largest)) = (self.groups, self.group_count, &self.largest_groups) {
            report.statistic("Groups", grouped(count));
            report.file("groups", "Losses by group", "csv", file);
            let table = Table {
                columns: vec!["Group", "AAL"],
                rows: largest.iter().map(Group::cells).collect(),
                bars: largest.iter().map(|group| group.aal.0).collect(),
            };
            report.section("Largest groups", Content::Table(table));
        }
        report
    }
}

impl Losses {
    fn aal(&self) -> Summary {
        annual_loss(self.aal, self.aal_stderr)
    }

    /// Draws the annual total loss (AEP) and the largest event loss (OEP) against the return period.
    fn chart(&self, events: u64) -> Chart {
        let aep = series("AEP (annual total)", &self.aep);
        let oep = series("OEP (largest event)", &self.oep);
        let mut notes = Vec::from([counted(events, "event"), format!("AAL {}", self.aal().labelled())]);
        if let Some(unbounded) = self.aep.iter().chain(&self.oep).find(|point| point.is_unbounded()) {
            let years = rounded(unbounded.return_period);
            notes.push(format!("Too few samples for an upper bound at {years} years and beyond"));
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
        let has_oep_interval = self.oep.iter().any(Loss::is_uncertain);
        let mut rows = Vec::new();
        for (index, oep) in self.oep.iter().enumerate() {
            let [loss, bounds] = oep.cells();
            let mut row = vec![format!("{} years", rounded(oep.return_period)), loss];
            if has_oep_interval {
                row.push(bounds);
            }
            if let (Some(aep), Some(tvar)) = (self.aep.get(index), self.tvar.get(index)) {
                row.extend(aep.cells());
                row.push(match tvar.stderr.finite() {
                    Some(stderr) => estimate(tvar.loss.0, stderr).to_string(),
                    None => format!("{} ± ?", rough(tvar.loss.0)),
                });
            }
            rows.push(row);
        }
        let mut columns = vec!["Return period", "OEP"];
        if has_oep_interval {
            columns.push("OEP 95% CI");
        }
        if !self.aep.is_empty() {
            columns.extend(["AEP", "AEP 95% CI", "TVaR ± SE"]);
        }
        Table { columns, rows, bars: Vec::new() }
    }
}

impl Group {
    fn cells(&self) -> Vec<String> {
        vec![self.label.join(", "), annual_loss(self.aal, self.aal_stderr).to_string()]
    }
}

impl Loss {
    fn bounds(&self) -> Option<[f64; 2]> {
        Some([self.low?.0, self.high?.0])
    }

    fn is_uncertain(&self) -> bool {
        self.bounds().is_some_and(|[low, high]| low < high)
    }

    /// Whether the sample is too small for an upper confidence bound.
    pub fn is_unbounded(&self) -> bool {
        self.bounds().is_some_and(|[_, high]| high.is_infinite())
    }

    /// Formats the loss and its interval.
    fn cells(&self) -> [String; 2] {
        let [low, high] = self.bounds().unwrap_or([self.loss.0; 2]);
        if self.is_unbounded() {
            return [rough(self.loss.0), format!("at least {}", rough(low))];
        }
        // The bounds can be nearly equal, as when many events reach a limit, but the model is never that precise.
        if high - low < self.loss.0 / 50.0 {
            let [loss, low, high] = [self.loss.0, low, high].map(three_digits);
            return [loss, format!("{low} to {high}")];
        }
        let [loss, low, high] = interval(self.loss.0, low, high);
        // A word such as "million" is written once for both bounds.
        let unit = high.find(' ').map_or("", |space| &high[space..]);
        [loss, format!("{} to {high}", low.trim_end_matches(unit))]
    }
}

/// Rounds an estimate whose error is unknown to two significant digits.
fn rough(value: f64) -> String {
    let [value, _, _] = interval(value, 0.0, 2.0 * value);
    value
}

/// Rounds to three significant digits.
fn three_digits(value: f64) -> String {
    let [value, _, _] = interval(value, 0.0, value / 5.0);
    value
}

/// Rounds an average annual loss to the digits that its standard error supports, or to two if it has none.
fn annual_loss(aal: Float, stderr: Float) -> Summary {
    let summary = Summary::estimate(aal.0, stderr.finite());
    if summary.error.is_some() { summary } else { Summary { number: rough(aal.0), ..summary } }
}

/// Returns an exceedance curve as a line, inside its confidence band if it has one.
fn series(name: &str, curve: &[Loss]) -> Series {
    let points = curve.iter().map(|point| [point.return_period, point.loss.0]).collect();
    if !curve.iter().any(Loss::is_uncertain) {
        return Series { name: name.into(), points, band: Vec::new() };
    }
    let band = curve.iter().filter_map(|point| point.bounds().map(|[low, high]| [point.return_period, low, high]));
    Series { name: format!("{name}, with 95% CI"), points, band: band.collect() }
}
