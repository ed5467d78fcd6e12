//! Plots a numeric result of tasks or jobs against one of their parameters, with one series for each value of a second
//! parameter.

use super::{Cell, Column, Role, Row, View, scrollable};
use crate::components::MISSING;
use forge_api::readable::{counted, exact};
use forge_charts::scatter::{Scatter, marker, mean};
use maud::{Html, html};
use std::collections::BTreeSet;

/// Maximum number of rows in a plot.
pub const POINTS_MAX: usize = 1000;
/// Height of the plot, in pixels.
const HEIGHT: f64 = 320.0;
/// The value of the URL parameter `series` that puts all points into a single series.
const NO_SERIES: &str = "none";
/// Options of the scale menu: the axes that are logarithmic, and the label.
const SCALES: [(&str, &str); 4] = [("", "Linear"), ("x", "Log x"), ("y", "Log y"), ("xy", "Log–log")];

/// The tasks or jobs to plot, as rows of a results table. They may be only a sample of all rows.
pub struct Sample<'s> {
    /// What a row is: `task` or `job`.
    pub noun: &'static str,
    pub columns: &'s [Column],
    /// The rows to plot, at most [`POINTS_MAX`].
    pub rows: &'s [Row],
    /// The plot's caption, which says which rows it shows, as in "All 40 succeeded tasks."
    pub description: String,
}

/// The indices of the plotted columns.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Axes {
    x: usize,
    y: usize,
    series: Option<usize>,
}

struct Figure<'s> {
    chart: Scatter,
    /// The name of each series.
    names: Vec<&'s str>,
    /// What was left out, and why.
    notes: Vec<String>,
}

impl<'s> Sample<'s> {
    /// Renders the plot with its controls, or nothing if there is no parameter, no numeric column or only one row.
    pub fn section(&self, view: &View) -> Html {
        if self.rows.len() < 2 {
            return html! {};
        }
        let Some(axes) = self.axes(view) else { return html! {} };
        let figure = self.figure(axes, &view.scale);
        let Figure { chart, names, notes } = &figure;
        html! {
            section #plot {
                h2 { "Plot" }
                (self.form(view, axes))
                figure {
                    @if let Some(series) = axes.series {
                        ul class="row series" aria-label="Legend" {
                            @for (index, name) in names.iter().enumerate() {
                                li { (marker(index)) " " (self.columns[series].label) " = " (or_missing(name)) }
                            }
                        }
                    }
                    (chart.svg(&format!("{} against {}", chart.y_label, chart.x_label), HEIGHT))
                    figcaption { (self.description) @for note in notes { " " (note) } }
                }
                details class="chart-data" { summary { "Data table" } (self.data_table(axes, &figure)) }
            }
        }
    }

    /// Returns the indices of the parameter columns.
    fn parameters(&self) -> Vec<usize> {
        (0..self.columns.len()).filter(|at| self.columns[*at].role == Role::Parameter).collect()
    }

    /// Returns the columns that can be plotted on the y axis.
    fn outcomes(&self) -> Vec<usize> {
        let is_outcome = |at: &usize| self.columns[*at].is_numeric && self.columns[*at].role != Role::Parameter;
        (0..self.columns.len()).filter(is_outcome).collect()
    }

    /// Returns the distinct values of a column, with numbers first and in numerical order.
    fn values(&self, column: usize) -> Vec<&'s str> {
        let mut seen = BTreeSet::new();
        let cells = self.rows.iter().map(|row| &row.cells[column]);
        let mut cells: Vec<&'s Cell> = cells.filter(|cell| seen.insert(cell.text.clone())).collect();
        let number = |cell: &Cell| cell.number.unwrap_or(f64::INFINITY);
        cells.sort_by(|a, b| number(a).total_cmp(&number(b)).then_with(|| a.text.cmp(&b.text)));
        cells.into_iter().map(|cell| cell.text.as_str()).collect()
    }

    /// Chooses the columns for the x axis, the y axis and the series. The URL's choices in `view` take precedence. By
    /// default, y is the first result, x is the first numeric parameter that varies, and the series come from the first
    /// other parameter with few enough values. Returns `None` if there is no column for x or y.
    fn axes(&self, view: &View) -> Option<Axes> {
        let find_by_key =
            |among: &[usize], key: &str| among.iter().copied().find(|column| self.columns[*column].key == key);
        let mut parameters = self.parameters();
        let outcomes = self.outcomes();
        let y = find_by_key(&outcomes, &view.y).or(outcomes.first().copied())?;
        // `false` sorts first, so a parameter that varies wins, and among those a numeric one.
        let unsuitability = |column: &usize| (self.values(*column).len() < 2, !self.columns[*column].is_numeric);
        let x = find_by_key(&parameters, &view.x).or_else(|| parameters.iter().copied().min_by_key(unsuitability))?;
        parameters.retain(|column| *column != x);
        let series = match view.series.as_str() {
            "" => parameters.into_iter().find(|column| (2..=Scatter::SERIES_MAX).contains(&self.values(*column).len())),
            key => find_by_key(&parameters, key),
        };
        Some(Axes { x, y, series })
    }

    /// Sorts the rows into series of points, and notes which ones cannot be drawn. `scale` names the log axes.
    fn figure(&self, Axes { x, y, series }: Axes, scale: &str) -> Figure<'s> {
        // If x is not numeric, each of its values is a category, which is plotted at its position in this list.
        let categories = if self.columns[x].is_numeric { Vec::new() } else { self.values(x) };
        let is_x_log = scale.contains('x') && categories.is_empty();
        let is_y_log = scale.contains('y');
        // Without a column for the series, all rows belong to one unnamed series.
        let mut names = series.map_or_else(|| vec![""], |column| self.values(column));
        let mut notes = Vec::new();
        if let Some(column) = series
            && names.len() > Scatter::SERIES_MAX
        {
            let label = &self.columns[column].label;
            notes.push(format!("Showing the first {} of {} values of {label}.", Scatter::SERIES_MAX, names.len()));
            names.truncate(Scatter::SERIES_MAX);
        }

        let mut points: Vec<Vec<[f64; 2]>> = vec![Vec::new(); names.len()];
        let mut missing = 0;
        let mut not_positive = 0;
        for Row { cells, .. } in self.rows {
            let name = series.map_or("", |column| cells[column].text.as_str());
            // Skip the rows of the series that were cut off above.
            let Some(index) = names.iter().position(|candidate| *candidate == name) else { continue };
            let category = categories.iter().position(|candidate| *candidate == cells[x].text);
            let x_value = category.map(|position| position as f64).or(cells[x].number);
            match (x_value, cells[y].number) {
                (Some(x), Some(y)) if (is_x_log && x <= 0.0) || (is_y_log && y <= 0.0) => not_positive += 1,
                (Some(x), Some(y)) => points[index].push([x, y]),
                _ => missing += 1,
            }
        }
        points.iter_mut().for_each(|points| points.sort_by(|a, b| a[0].total_cmp(&b[0])));

        let has_repeated_x = points.iter().any(|points| points.windows(2).any(|pair| pair[0][0] == pair[1][0]));
        if categories.is_empty() && has_repeated_x {
            notes.push("Lines join the mean at each x value.".into());
        }
        let omitted = [(missing, "without a value"), (not_positive, "at or below zero on a log scale")];
        for (count, reason) in omitted.into_iter().filter(|(count, _)| *count > 0) {
            notes.push(format!("Omitted: {} {reason}.", counted(count, self.noun)));
        }
        let chart = Scatter {
            x_label: axis_label(&self.columns[x]),
            y_label: axis_label(&self.columns[y]),
            categories: categories.into_iter().map(|name| or_missing(name).into()).collect(),
            is_x_log,
            is_y_log,
            series: points,
        };
        Figure { chart, names, notes }
    }

    /// Renders the menus that choose the axes. Hidden fields preserve the rest of the view.
    fn form(&self, view: &View, axes: Axes) -> Html {
        let options = |columns: Vec<usize>| -> Vec<(&str, &str)> {
            columns
                .into_iter()
                .map(|column| (self.columns[column].key.as_str(), self.columns[column].label.as_str()))
                .collect()
        };
        let key = |column: usize| self.columns[column].key.as_str();
        let series = [vec![(NO_SERIES, "None")], options(self.parameters())].concat();
        html! {
            form class="form" action={ (view.path) "#plot" } {
                @for (name, value) in view.parameters() {
                    @if !value.is_empty() && !["x", "y", "series", "scale"].contains(&name) {
                        input type="hidden" name=(name) value=(value);
                    }
                }
                (menu("y", "Y axis", &options(self.outcomes()), key(axes.y)))
                (menu("x", "X axis", &options(self.parameters()), key(axes.x)))
                @if self.parameters().len() > 1 { (menu("series", "Series", &series, axes.series.map_or(NO_SERIES, key))) }
                (menu("scale", "Scale", &SCALES, &view.scale))
                button #update-plot { "Update plot" }
            }
        }
    }

    /// Renders a row for each x value of each series, with statistics of the y values there.
    fn data_table(&self, axes: Axes, Figure { chart, names, .. }: &Figure<'_>) -> Html {
        let x_text = |x: f64| chart.categories.get(x as usize).cloned().unwrap_or_else(|| exact(x));
        let content = html! {
            thead {
                tr {
                    th scope="col" { (chart.x_label) }
                    @if let Some(series) = axes.series { th scope="col" { (self.columns[series].label) } }
                    @for name in ["Count", "Mean", "Min", "Max"] { th scope="col" class="num" { (name) } }
                }
            }
            tbody {
                @for (name, points) in names.iter().zip(&chart.series) {
                    @for same_x in points.chunk_by(|a, b| a[0] == b[0]) {
                        @let values = || same_x.iter().map(|point| point[1]);
                        tr {
                            th scope="row" { (x_text(same_x[0][0])) }
                            @if axes.series.is_some() { td { (or_missing(name)) } }
                            td class="num" { (same_x.len()) }
                            // `min` and `max` ignore NaN, so it is a neutral starting value.
                            @for value in [without_noise(mean(same_x)), values().fold(f64::NAN, f64::min), values().fold(f64::NAN, f64::max)] {
                                td class="num" { (exact(value)) }
                            }
                        }
                    }
                }
            }
        };
        scrollable("Plotted values", content)
    }
}

/// Drops the last digits of a computed number, which come from rounding errors.
fn without_noise(number: f64) -> f64 {
    format!("{number:.13e}").parse().unwrap_or(number)
}

fn menu(name: &str, label: &str, options: &[(&str, &str)], selected: &str) -> Html {
    // A live update replaces a `select` only if its ID has changed. The ID therefore includes the selected position and
    // the number of options, which change when the first results add columns.
    let position = options.iter().position(|(value, _)| *value == selected).unwrap_or(0);
    html! {
        label {
            (label)
            select id={ "plot-" (name) "-" (position) "-" (options.len()) } name=(name) {
                @for (value, text) in options { option value=(value) selected[*value == selected] { (text) } }
            }
        }
    }
}

fn axis_label(Column { label, unit, .. }: &Column) -> String {
    if unit.is_empty() { label.clone() } else { format!("{label} ({unit})") }
}

fn or_missing(text: &str) -> &str {
    if text.is_empty() { MISSING } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The parameters `method`, `fixed` and `n`, and the result `loss`.
    fn study(lines: &[&str]) -> (Vec<Column>, Vec<Row>) {
        let column = |(role, name, is_numeric): (Role, &str, bool)| Column::new(role, name.into(), name, is_numeric);
        let parameters = [("method", false), ("fixed", true), ("n", true)];
        let parameters = parameters.into_iter().map(|(name, is_numeric)| (Role::Parameter, name, is_numeric));
        let row = |line: &&str| Row { cells: line.split(',').map(Cell::text).collect(), ..Row::default() };
        (parameters.chain([(Role::Result, "loss", true)]).map(column).collect(), lines.iter().map(row).collect())
    }

    #[test]
    fn defaults_vary_and_omitted_rows_are_counted() {
        let (columns, rows) = study(&["b,1,10,3", "b,1,9,4", "a,1,9,5", "a,1,10,", "a,1,11,-1"]);
        let sample = Sample { noun: "task", columns: &columns, rows: &rows, description: String::new() };
        let axes = sample.axes(&View::default()).expect("there is something to plot");
        assert_eq!(axes, Axes { x: 2, y: 3, series: Some(0) });
        let Figure { chart, names, notes } = sample.figure(axes, "y");
        assert_eq!((names, chart.series), (vec!["a", "b"], vec![vec![[9.0, 5.0]], vec![[9.0, 4.0], [10.0, 3.0]]]));
        assert_eq!(notes, ["Omitted: 1 task without a value.", "Omitted: 1 task at or below zero on a log scale."]);
    }

    #[test]
    fn text_is_plotted_as_categories_and_series_are_bounded() {
        let lines: Vec<String> = (5..13).map(|n| format!("m{},1,{n},0", n % 2)).collect();
        let (columns, rows) = study(&lines.iter().map(String::as_str).collect::<Vec<_>>());
        let sample = Sample { noun: "job", columns: &columns, rows: &rows, description: String::new() };
        let view = View { x: "method".into(), series: "n".into(), ..View::default() };
        let Figure { chart, names, notes } =
            sample.figure(sample.axes(&view).expect("there is something to plot"), "x");
        assert_eq!(chart.categories, ["m0", "m1"]);
        assert_eq!(chart.series[1], [[0.0, 0.0]], "categories have no log scale");
        assert_eq!(names, ["5", "6", "7", "8", "9", "10"]);
        assert_eq!(notes, ["Showing the first 6 of 8 values of n."]);
    }
}
