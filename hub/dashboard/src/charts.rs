//! Page components around the charts of `forge-charts`, and small inline graphics for table cells.
//!
//! Every chart comes with its data as a table, for screen readers and for copying.

use crate::clock::Clock;
use forge_api::readable::credits;
use forge_charts::time_series::Lines;
use forge_charts::{percent, plot};
use forge_spec::results::report::{Chart, Table};
use maud::{Html, html};

pub use forge_charts::Scale;

/// Height of a chart, in pixels.
const HEIGHT: f64 = 260.0;
/// Minimum number of minutes on the x axis of a [`time_series`], so that the first few bars do not fill the whole
/// chart.
const MINUTES_MIN: usize = 30;
/// How many days [`daily_credits`] shows.
pub const DAYS: usize = 30;
const DAY_MS: u64 = 86_400_000;

/// Renders a chart with its title, and a collapsible table of its data below it. `is_open` expands the table.
pub fn chart(title: &str, chart: &Chart, data: &Table, is_open: bool) -> Html {
    html! {
        figure {
            figcaption { h2 { (title) } (chart.notes.join(" · ")) }
            (plot(title, chart, HEIGHT))
            (data_table(data, is_open))
        }
    }
}

/// Renders line charts that share their x axis, with a collapsible table of their data below them.
pub fn lines(title: &str, lines: &Lines) -> Html {
    html! {
        figure {
            figcaption { h2 { (title) } (lines.notes.join(" · ")) }
            @for (chart, height) in lines.with_heights() { (plot(&chart.y_label, chart, height)) }
            (data_table(&lines.table, false))
        }
    }
}

fn data_table(data: &Table, is_open: bool) -> Html {
    html! { details class="chart-data" open[is_open] { summary { "Data table" } (table(data)) } }
}

/// A bar chart of one value per minute, the most recent last.
pub fn time_series(title: &str, note: String, values: &[f64], data: &Table) -> Html {
    let mut bars = Vec::new();
    let mut newest_first = values.iter().rev();
    for minutes_ago in 0..values.len().max(MINUTES_MIN) {
        let end = -(minutes_ago as f64);
        // A bar is `[from, to, height]`. Minutes before the first value get an empty one.
        bars.push([end - 1.0, end, *newest_first.next().unwrap_or(&0.0)]);
    }
    let x_label = "Minutes relative to now".into();
    chart(title, &Chart { x_label, bars, notes: vec![note], ..Chart::default() }, data, false)
}

/// A bar chart of credits on each of the last [`DAYS`] days. `amounts` pairs a date in UTC with its credits.
pub fn daily_credits<'a>(title: &str, clock: &Clock, amounts: impl Iterator<Item = (&'a str, &'a str)>) -> Html {
    // A bar is `[from, to, height]`, and is centred on its day. Days without an amount keep an empty one.
    let mut bars = Vec::from_iter((0..DAYS).map(|days_ago| [-0.5 - days_ago as f64, 0.5 - days_ago as f64, 0.0]));
    let mut data = Table { columns: vec!["Day", "Credits"], ..Table::default() };
    for (day, amount) in amounts {
        let days_ago = clock.since(&format!("{day}T00:00:00Z")) / DAY_MS;
        if let Some([_, _, height]) = bars.get_mut(days_ago as usize) {
            // Refunds can exceed a day's charges. The table shows that, and the chart does not.
            *height = amount.parse().unwrap_or(0.0_f64).max(0.0);
            data.rows.push(vec![day.into(), credits(amount)]);
        }
    }
    let x_label = "Days relative to today".into();
    let notes = vec![format!("Credits per day, in the last {DAYS} days")];
    chart(title, &Chart { x_label, bars, notes, ..Chart::default() }, &data, false)
}

/// Renders a chart's data as an HTML table. If the rows have bars, these are scaled relative to the longest bar.
pub fn table(table: &Table) -> Html {
    // Starting above zero avoids a division by zero.
    let longest = table.bars.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    html! {
        div class="scroll" {
            table {
                thead {
                    tr {
                        @for (column, name) in table.columns.iter().enumerate() {
                            th scope="col" class=[(column > 0).then_some("num")] { (name) }
                        }
                        @if !table.bars.is_empty() { td {} }
                    }
                }
                tbody {
                    @for (index, row) in table.rows.iter().enumerate() {
                        tr {
                            @for (column, cell) in row.iter().enumerate() {
                                @if column == 0 { th scope="row" { (cell) } } @else { td class="num" { (cell) } }
                            }
                            @if let Some(length) = table.bars.get(index) { td class="wide" { (bar("f", length / longest)) } }
                        }
                    }
                }
            }
        }
    }
}

/// One coloured interval in a row of a Gantt chart (a [`lane`]). `start` and `end` are fractions of the row's width.
pub struct Segment {
    pub name: String,
    pub class: &'static str,
    pub start: f64,
    pub end: f64,
}

/// One row of a Gantt chart.
pub fn lane(segments: &[Segment]) -> Html {
    html! {
        svg class="lane" viewBox="0 0 1000 14" preserveAspectRatio="none" aria-hidden="true" {
            @for Segment { name, class, start, end } in segments {
                rect
                    class=(class)
                    x=(format!("{:.1}", start * 1000.0))
                    width=(format!("{:.1}", ((end - start) * 1000.0).max(2.0)))
                    height="14"
                { title { (name) } }
            }
        }
    }
}

/// A line from the first to the last of three quantiles, with dots at the first two.
pub fn whisker(scale: &Scale, values: &[f64; 3]) -> Html {
    let [first, second, last] = values.map(|value| percent(scale.share(value)));
    html! {
        svg class="whisker" aria-hidden="true" {
            line x1=(first) x2=(last) y1="4" y2="4" {}
            circle class="f" cx=(first) cy="4" r="4" {}
            circle class="f-soft" cx=(second) cy="4" r="3" {}
        }
    }
}

/// A horizontal bar that fills `share` of its container.
pub fn bar(class: &str, share: f64) -> Html {
    html! {
        svg class="bar" aria-hidden="true" {
            rect class=(class) width=(percent(share)) height="100%" {}
        }
    }
}
