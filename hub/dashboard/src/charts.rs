//! Charts as SVG. Horizontal places are in per cent, so that a chart is as wide as its column and its text is never stretched.
//!
//! Colours are classes of the style sheet. Every chart comes with the same numbers as a table.

use forge_api::summary::{large, rounded};
use maud::{Markup, html};

/// A finding, the chart that shows it, and its numbers.
pub fn figure(finding: &str, unit: &str, chart: Markup, headings: &[&str], rows: &[Vec<String>]) -> Markup {
    html! {
        figure {
            figcaption {
                h2 { (finding) }
                (unit)
            }
            (chart)
            details class="twin" {
                summary { "Show as a table" }
                div class="scroll" {
                    table {
                        thead {
                            tr {
                                @for heading in headings {
                                    th scope="col" class="num" { (heading) }
                                }
                            }
                        }
                        tbody {
                            @for row in rows {
                                tr {
                                    @for cell in row {
                                        td class="num" { (cell) }
                                    }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Height of the drawing, and of the labels below it. Units: pixels.
const HEIGHT: f64 = 170.0;
const LABELS: f64 = 20.0;
/// All labels of an axis together. Units: characters.
const LABELS_CHARS_MAX: usize = 28;

/// A range of values that is drawn from one edge to the other.
#[derive(Clone, Copy)]
pub struct Scale {
    pub first: f64,
    pub last: f64,
    pub is_log: bool,
}

impl Scale {
    pub fn linear(first: f64, last: f64) -> Scale {
        Scale { first, last, is_log: false }
    }

    /// The place of a value, from 0 to 1.
    pub fn share(&self, value: f64) -> f64 {
        let scaled = |value: f64| if self.is_log { value.max(f64::MIN_POSITIVE).ln() } else { value };
        let (first, last) = (scaled(self.first), scaled(self.last));
        if last > first { ((scaled(value) - first) / (last - first)).clamp(0.0, 1.0) } else { 0.5 }
    }

    /// At most so many round values within the range.
    pub fn marks(&self, most: u32) -> Vec<f64> {
        let span = self.last - self.first;
        if self.is_log {
            // 1, 2, 5, 10, …, or only powers of ten if the labels would not fit on a phone.
            let start = 10f64.powf(self.first.log10().floor());
            let all = |factors: &[f64]| -> Vec<f64> {
                let powers = (0..16).map(|power| start * 10f64.powi(power));
                let marks = powers.flat_map(|power| factors.iter().map(move |factor| factor * power));
                marks.filter(|mark| (self.first..=self.last).contains(mark)).collect()
            };
            let marks = all(&[1.0, 2.0, 5.0]);
            let length: usize = marks.iter().map(|mark| rounded(*mark).len()).sum();
            return if length <= LABELS_CHARS_MAX { marks } else { all(&[1.0]) };
        }
        if !(span.is_finite() && span > 0.0) {
            return vec![self.first, self.last];
        }
        let widest = span / f64::from(most - 1);
        let power = 10f64.powf(widest.log10().floor());
        let steps = [1.0, 2.0, 5.0].into_iter().map(|factor| factor * power);
        let step = steps.into_iter().find(|step| *step >= widest * 0.999).unwrap_or(power * 10.0);
        // Of extremely small or large values nothing else is left.
        if !step.is_normal() || span / step > f64::from(2 * most) {
            return vec![self.first, self.last];
        }
        let first = (self.first / step).ceil() as i64;
        (first..=(self.last / step).floor() as i64).map(|n| n as f64 * step).collect()
    }
}

fn percent(share: f64) -> String {
    format!("{:.2}%", share * 100.0)
}

fn y_of(scale: &Scale, value: f64) -> String {
    format!("{:.1}", HEIGHT - scale.share(value) * (HEIGHT - 20.0))
}

/// A chart with horizontal lines at round values, and `content` in a box of 1000 by [`HEIGHT`].
fn plot(title: &str, x: &Scale, y: &Scale, y_label: impl Fn(f64) -> String, content: Markup, tags: Markup) -> Markup {
    let marks = y.marks(4);
    html! {
        svg class="plot" height=(HEIGHT + LABELS) role="img" {
            title { (title) }
            @for mark in &marks {
                line x1="0" x2="100%" y1=(y_of(y, *mark)) y2=(y_of(y, *mark)) {}
            }
            svg width="100%" height=(HEIGHT) viewBox={ "0 0 1000 " (HEIGHT) } preserveAspectRatio="none" { (content) }
            @for mark in marks.iter().filter(|mark| **mark != y.first) {
                @if x.is_log {
                    text x="0" y=(y_of(y, *mark)) dy="-4" { (y_label(*mark)) }
                } @else {
                    text x="100%" y=(y_of(y, *mark)) dy="-4" text-anchor="end" { (y_label(*mark)) }
                }
            }
            (tags)
            @for mark in x.marks(6) {
                @let share = x.share(mark);
                text x=(percent(share)) y=(HEIGHT + LABELS - 3.0) text-anchor=(anchor(share)) { (rounded(mark)) }
            }
        }
    }
}

/// Labels at the edges stay within the chart.
fn anchor(share: f64) -> &'static str {
    match share {
        share if share < 0.03 => "start",
        share if share > 0.97 => "end",
        _ => "middle",
    }
}

/// Bars between neighbouring `edges`, and a mark with its name.
pub fn histogram(title: &str, edges: &[f64], heights: &[f64], mark: Option<(f64, String)>) -> Markup {
    let x = Scale::linear(edges.first().copied().unwrap_or(0.0), edges.last().copied().unwrap_or(1.0));
    let y = Scale::linear(0.0, heights.iter().copied().fold(0.0, f64::max));
    let bars = html! {
        @for (bin, height) in edges.windows(2).zip(heights) {
            @let (left, right) = (x.share(bin[0]) * 1000.0, x.share(bin[1]) * 1000.0);
            @let top = HEIGHT - y.share(*height) * (HEIGHT - 20.0);
            rect
                class="f"
                x=(format!("{left:.1}"))
                y=(format!("{top:.1}"))
                width=(format!("{:.1}", (right - left - 1.5).max(0.5)))
                height=(format!("{:.1}", HEIGHT - top)) {}
        }
    };
    let mark = mark.filter(|(value, _)| (x.first..=x.last).contains(value));
    let tags = html! {
        @if let Some((value, name)) = mark {
            @let at = x.share(value);
            line class="mark" x1=(percent(at)) x2=(percent(at)) y1="4" y2=(HEIGHT) {}
            text
                class="tag"
                x=(percent(at))
                y="12"
                dx=(if at < 0.8 { "6" } else { "-6" })
                text-anchor=(if at < 0.8 { "start" } else { "end" })
            { (name) }
        }
    };
    plot(title, &x, &y, |share| format!("{} %", rounded(share * 100.0)), bars, tags)
}

/// A curve with a band around it that gets narrower: places (on a log scale), values, and half the height of the band.
/// `name` stands at the last value.
pub fn band(title: &str, points: &[(f64, f64, f64)], name: &str) -> Markup {
    let (Some(first), Some(last)) = (points.first(), points.last()) else { return html! {} };
    let x = Scale { first: first.0, last: last.0, is_log: true };
    // The band of the first values may be so wide that the others would be a line: it is cut.
    let reach = points.iter().skip(1).map(|(_, value, half)| (value - last.1).abs() + half).fold(0.0, f64::max);
    let y = Scale::linear(last.1 - reach, last.1 + reach);
    let place = |at: f64, value: f64| format!("{:.1},{}", x.share(at) * 1000.0, y_of(&y, value));
    let join = |places: &mut dyn Iterator<Item = String>| places.collect::<Vec<_>>().join(" ");
    let above = join(&mut points.iter().map(|(at, value, half)| place(*at, value + half)));
    let below = join(&mut points.iter().rev().map(|(at, value, half)| place(*at, value - half)));
    let curve = join(&mut points.iter().map(|(at, value, _)| place(*at, *value)));
    let content = html! {
        path class="area" d={ "M" (above) " " (below) "z" } {}
        path class="l" d={ "M" (curve) } {}
    };
    let tags = html! {
        text class="tag" x="100%" y=(y_of(&y, last.1)) dy="-8" text-anchor="end" { (name) }
    };
    plot(title, &x, &y, rounded, content, tags)
}

/// Two curves over a log scale, the first one with a band around it (its lower and upper edge).
pub fn curves(title: &str, main: &[(f64, f64)], other: &[(f64, f64)], band: &[Vec<(f64, f64)>; 2]) -> Markup {
    let all = || main.iter().chain(other).chain(&band[0]).chain(&band[1]);
    let ends = |pick: fn(f64, f64) -> f64| all().map(|(at, _)| *at).reduce(pick).unwrap_or(1.0);
    let x = Scale { first: ends(f64::min), last: ends(f64::max), is_log: true };
    let y = Scale::linear(0.0, all().map(|(_, value)| *value).fold(0.0, f64::max));
    let place = |(at, value): &(f64, f64)| format!("{:.1},{}", x.share(*at) * 1000.0, y_of(&y, *value));
    let join = |points: &[(f64, f64)]| points.iter().map(place).collect::<Vec<_>>().join(" ");
    let back: Vec<(f64, f64)> = band[1].iter().rev().copied().collect();
    let content = html! {
        @if band[0].len() > 1 { path class="area" d={ "M" (join(&band[0])) " " (join(&back)) "z" } {} }
        @if other.len() > 1 { path class="l2" d={ "M" (join(other)) } {} }
        @if main.len() > 1 { path class="l" d={ "M" (join(main)) } {} }
    };
    plot(title, &x, &y, large, content, html! {})
}

/// A value for each of a row of equal times, as an area. `ends` are the names of the first and the last time.
pub fn steps(title: &str, values: &[f64], ends: &[Markup; 2]) -> Markup {
    let most = values.iter().copied().fold(0.0, f64::max);
    let y = Scale::linear(0.0, if most > 0.0 { most } else { 1.0 });
    // Each value holds for its whole step, so that a single one is a level line.
    let x = |at: usize| at as f64 * 1000.0 / values.len() as f64;
    let points =
        values.iter().enumerate().map(|(at, value)| format!("{:.1},{2} {:.1},{2}", x(at), x(at + 1), y_of(&y, *value)));
    let line = points.collect::<Vec<_>>().join(" ");
    html! {
        svg class="plot" height=(HEIGHT) role="img" {
            title { (title) }
            @for mark in y.marks(4) {
                line x1="0" x2="100%" y1=(y_of(&y, mark)) y2=(y_of(&y, mark)) {}
            }
            @if !values.is_empty() {
                svg width="100%" height=(HEIGHT) viewBox={ "0 0 1000 " (HEIGHT) } preserveAspectRatio="none" {
                    path class="area" d={ "M0," (HEIGHT) " " (line) " 1000," (HEIGHT) "z" } {}
                    path class="l" d={ "M" (line) } {}
                }
            }
            @for mark in y.marks(4).iter().filter(|mark| **mark > 0.0) {
                text x="0" y=(y_of(&y, *mark)) dy="-4" { (rounded(*mark)) }
            }
        }
        p class="row between muted ends" {
            span { (ends[0]) }
            span { (ends[1]) }
        }
    }
}

/// A part of a [`lane`]: its name and class, and where it begins and ends, from 0 to 1.
pub struct Stretch {
    pub name: String,
    pub class: &'static str,
    pub start: f64,
    pub end: f64,
}

/// What happened at which time, as a row of boxes.
pub fn lane(stretches: &[Stretch]) -> Markup {
    html! {
        svg class="lane" viewBox="0 0 1000 14" preserveAspectRatio="none" aria-hidden="true" {
            @for Stretch { name, class, start, end } in stretches {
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

/// A line from the first to the last of three values, with dots at the first two, in a table's cell.
pub fn whisker(scale: &Scale, values: &[f64; 3]) -> Markup {
    let [first, second, last] = values.map(|value| percent(scale.share(value)));
    html! {
        svg class="whisker" aria-hidden="true" {
            line x1=(first) x2=(last) y1="4" y2="4" {}
            circle class="f" cx=(first) cy="4" r="4" {}
            circle class="f-soft" cx=(second) cy="4" r="3" {}
        }
    }
}

/// A bar in a table's cell, from 0 to 1.
pub fn bar(class: &str, share: f64) -> Markup {
    html! {
        svg class="bar" aria-hidden="true" {
            rect class=(class) width=(percent(share)) height="100%" {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_round_and_within_the_range() {
        assert_eq!(Scale::linear(0.0, 80.0).marks(6), [0.0, 20.0, 40.0, 60.0, 80.0]);
        assert_eq!(Scale::linear(0.0, 0.54).marks(4), [0.0, 0.2, 0.4]);
        assert_eq!(Scale::linear(0.0, 0.0).marks(4), [0.0, 0.0]);
        assert!((Scale { first: 1.0, last: 100.0, is_log: true }.share(10.0) - 0.5).abs() < 1e-12);
    }
}
