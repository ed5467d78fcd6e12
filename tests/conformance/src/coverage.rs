//! Checks that the confidence intervals of a kind are honest.

/// Checks one 95% interval, given the estimate, the lower end and the upper end for each of many seeds.
///
/// # Panics
/// If fewer than 90% of the intervals contain `truth`, or if their median width exceeds six standard deviations of the
/// estimate.
pub fn assert_coverage(name: &str, truth: f64, intervals: impl IntoIterator<Item = [f64; 3]>) {
    let intervals = Vec::from_iter(intervals);
    let count = intervals.len() as f64;
    let coverage = intervals.iter().filter(|[_, low, high]| (*low..=*high).contains(&truth)).count() as f64 / count;
    let mean = intervals.iter().map(|[value, ..]| value).sum::<f64>() / count;
    let squares: f64 = intervals.iter().map(|[value, ..]| (value - mean) * (value - mean)).sum();
    let mut widths = Vec::from_iter(intervals.iter().map(|[_, low, high]| high - low));
    widths.sort_by(f64::total_cmp);
    let width = widths[widths.len() / 2] / (squares / (count - 1.0)).sqrt();
    let found = format!("{name}: covered by {:.1}% of {count} seeds, {width:.1} deviations wide", 100.0 * coverage);
    println!("{found}");
    assert!(coverage >= 0.9 && width <= 6.0, "{found}");
}
