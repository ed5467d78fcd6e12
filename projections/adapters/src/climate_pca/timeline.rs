//! Joins the members' time axes, reports their irregularities, and groups the samples that share a mean.

use super::calendar::Times;
use super::members::{Members, field_fault};
use super::source::Contents;
use super::spec::{Center, Deseasonalize, Spec};
use super::stage::Size;
use crate::results::format::counted;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::SpecFault;
use forge_event::FailureCode;

/// Returns the times of all samples, or `None` unless all members have comparable ones.
pub fn join(members: &Members, files: &[Contents], warnings: &mut Vec<String>) -> Option<Times> {
    let calendar = files.iter().find_map(|file| file.times.as_ref())?.calendar;
    let mut seconds = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let Some(times) = file.times.as_ref().filter(|times| times.calendar.is_comparable(calendar)) else {
            let name = members.name(index);
            let calendar = calendar.name();
            warnings
                .push(format!("{name} has no times in the `{calendar}` calendar, so the time axis was not checked"));
            return None;
        };
        seconds.extend(&times.seconds);
    }
    let times = Times { calendar, seconds };
    warnings.extend(irregularities(members, files, &times));
    Some(times)
}

/// Returns warnings about repeated times, backward steps and gaps.
fn irregularities(members: &Members, files: &[Contents], times: &Times) -> Vec<String> {
    let seconds = &times.seconds;
    // The index of the file that each sample comes from.
    let file_of_sample: Vec<u32> =
        (0..).zip(files).flat_map(|(index, file)| (0..file.samples).map(move |_| index)).collect();
    // The runs of an ensemble all have the same times, which is no irregularity. If a later file starts again at the
    // first time and the whole sequence repeats exactly, check only its first occurrence.
    let restart = (1..seconds.len())
        .find(|sample| seconds[*sample] == seconds[0] && file_of_sample[*sample] != file_of_sample[sample - 1]);
    let run_length = restart
        .filter(|run_length| seconds.chunks(*run_length).all(|run| *run == seconds[..*run_length]))
        .unwrap_or(seconds.len());
    let mut samples_by_time: Vec<usize> = (0..run_length).collect();
    samples_by_time.sort_by_key(|sample| seconds[*sample]);
    // Yields the length of each step in time, and the sample at which it ends.
    let steps = || samples_by_time.windows(2).map(|pair| (seconds[pair[1]] - seconds[pair[0]], pair[1]));
    let mut positive_steps: Vec<i64> = steps().map(|(step, _)| step).filter(|step| *step > 0).collect();
    positive_steps.sort_unstable();
    let median_step = positive_steps.get(positive_steps.len().saturating_sub(1) / 2).copied().unwrap_or(0);

    let report = |found: &mut dyn Iterator<Item = usize>, noun: &str, consequence: &str| {
        let first = found.next()?;
        let count = counted(1 + found.count() as u64, noun);
        let name = members.name(file_of_sample[first] as usize);
        let date = times.calendar.format(seconds[first]);
        Some(format!("the time axis has {count} (the first at {date} in {name}); {consequence}"))
    };
    let mut repeats = steps().filter(|(step, _)| *step == 0).map(|(_, sample)| sample);
    let mut reversals = (1..run_length).filter(|sample| seconds[*sample] < seconds[sample - 1]);
    // Months differ in length, so only a step of more than 1.5 times the median is a gap.
    let mut gaps = steps().filter(|(step, _)| 2 * step > 3 * median_step).map(|(_, sample)| sample);
    let reports = [
        report(&mut repeats, "repeated time", "every copy counts as a sample"),
        report(&mut reversals, "backward step", "the PCs are in the order of the files"),
        report(&mut gaps, "gap", "all samples have the same weight"),
    ];
    reports.into_iter().flatten().collect()
}

/// Returns the group of each sample and the number of groups. Anomalies are taken from the mean of the group.
///
/// # Errors
/// `no_time` if the seasonal cycle is to be removed from a file without dates.
pub fn groups(
    spec: &Spec,
    members: &Members,
    files: &[Contents],
    warnings: &mut Vec<String>,
) -> Result<(Vec<u32>, u64), SpecFault> {
    // The index and size of each group, by member, month and day. A part of the key that does not matter is 0.
    let mut groups_by_key: BTreeMap<(u32, u8, u8), (u32, u32)> = BTreeMap::new();
    let mut groups = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let member = if spec.center == Center::Member { index as u32 } else { 0 };
        for sample in 0..file.samples as usize {
            let (month, day) = match (spec.deseasonalize, &file.times) {
                (Deseasonalize::None, _) => (0, 0),
                (period, Some(times)) => {
                    let (_, month, day) = times.calendar.date(times.seconds[sample]);
                    (month as u8, if period == Deseasonalize::Daily { day as u8 } else { 0 })
                }
                (_, None) => {
                    let detail = "removing the seasonal cycle requires a time coordinate";
                    let fix = "add one with units such as \"days since 1970-01-01\", or set `deseasonalize=none`";
                    return Err(
                        members.blame(index, field_fault("/spec/deseasonalize", FailureCode::NoTime, detail, fix))
                    );
                }
            };
            let next = groups_by_key.len() as u32;
            let (group, size) = groups_by_key.entry((member, month, day)).or_insert((next, 0));
            *size += 1;
            groups.push(*group);
        }
    }
    // A short record naturally has only one 29 February, which deserves no warning.
    let singleton_count =
        groups_by_key.iter().filter(|((_, month, day), (_, size))| *size == 1 && (*month, *day) != (2, 29)).count();
    if singleton_count > 0 {
        let samples = counted(singleton_count as u64, "sample");
        warnings.push(format!("the anomalies are zero in {samples}, whose mean has no other sample"));
    }
    Ok((groups, groups_by_key.len() as u64))
}

/// Returns the time of each sample minus the mean time of its group, or nothing if no trend is removed.
///
/// These times are orthogonal to the groups, so a regression on them alone yields the slope of the joint least-squares
/// fit of the means and the trend (Frisch-Waugh-Lovell theorem).
///
/// # Errors
/// `no_time` if the times do not determine a trend.
pub fn trend_times(
    size: Size,
    members: &Members,
    files: &[Contents],
    times: Option<&Times>,
    groups: &[u32],
    warnings: &mut Vec<String>,
) -> Result<Vec<f64>, SpecFault> {
    if size.trends == 0 {
        return Ok(Vec::new());
    }
    // Warn if there are no dates. `.npy` files, which have no variable name, never have any, so for them warn only if
    // one trend spans several files.
    if times.is_none() && (files.len() as u64 > size.trends || !files[0].variable.is_empty()) {
        warnings.push("without dates, the trend assumes that the samples are consecutive and equally spaced".into());
    }
    let time = |sample: usize| times.map_or(sample as f64, |times| (times.seconds[sample] - times.seconds[0]) as f64);
    let mut totals = vec![(0.0, 0.0); size.groups as usize];
    for (sample, group) in groups.iter().enumerate() {
        let (sum, count) = &mut totals[*group as usize];
        *sum += time(sample);
        *count += 1.0;
    }
    let means = groups.iter().map(|group| totals[*group as usize]).map(|(sum, count)| sum / count);
    let centered: Vec<f64> = means.enumerate().map(|(sample, mean)| time(sample) - mean).collect();
    // Each trend needs times that vary. There is either one trend per file, or a single one for all samples.
    let mut rest = &centered[..];
    for (index, file) in files.iter().enumerate().take(size.trends as usize) {
        let times_of_trend;
        (times_of_trend, rest) = rest.split_at(if size.trends > 1 { file.samples } else { size.samples } as usize);
        if times_of_trend.iter().all(|time| *time == 0.0) {
            let detail = "a trend requires samples at different times that share a mean";
            let fault = field_fault(
                "/spec/detrend",
                FailureCode::NoTime,
                detail,
                "use a longer record, or set `detrend=false`",
            );
            return Err(if size.trends > 1 { members.blame(index, fault) } else { fault });
        }
    }
    Ok(centered)
}
