//! Joins the files' time axes, reports their irregularities, and groups the samples that share a mean.

use super::calendar::Times;
use super::catalog::Span;
use super::members::{Members, field_fault};
use super::problem::Problem;
use super::source::Contents;
use super::spec::{Center, Deseasonalize, Spec};
use super::stage::Size;
use super::time_axis::TimeAxis;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::SpecFault;
use forge_event::FailureCode;
use forge_spec::results::format::counted;

/// Returns the dates of all samples, or `None` unless all files have dates in comparable calendars. Adds warnings about
/// repeated times, backward steps and gaps.
pub fn join(spec: &Spec, members: &Members, files: &[Contents], warnings: &mut Vec<Problem>) -> Option<Times> {
    let calendar = files.iter().find_map(|file| file.times.dates())?.calendar;
    let mut seconds = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let Some(times) = file.times.dates().filter(|times| times.calendar.is_comparable(calendar)) else {
            let name = members.name(index);
            let calendar = calendar.name();
            let text = format!("{name} has no times in the `{calendar}` calendar, so the time axis was not checked");
            warnings.push(Problem::warning(text));
            return None;
        };
        seconds.extend(times.seconds.iter().cycle().take(file.samples as usize));
    }
    warnings.extend(irregularities(spec, members, files));
    Some(Times { calendar, seconds })
}

/// Returns the problems of repeated times, backward steps and gaps. The files' times must be comparable.
fn irregularities(spec: &Spec, members: &Members, files: &[Contents]) -> Vec<Problem> {
    let mut times = Vec::new();
    // The index of the file that each time comes from, and the times with which a member starts.
    let mut file_of_sample = Vec::new();
    let mut member_starts: Vec<usize> = Vec::new();
    for (index, file) in (0u32..).zip(files) {
        let first = times.len();
        times.extend(file.times.values());
        file_of_sample.resize(times.len(), index);
        member_starts.extend((first..times.len()).step_by(file.steps() as usize));
    }
    // The runs of an ensemble all have the same times, which is no irregularity. If a later member starts again at the
    // first time and the whole sequence repeats exactly, check only its first occurrence.
    let restart = member_starts.iter().copied().skip(1).find(|sample| times[*sample] == times[0]);
    let run_length = restart
        .filter(|run_length| times.chunks(*run_length).all(|run| *run == times[..*run_length]))
        .unwrap_or(times.len());
    let mut samples_by_time: Vec<usize> = (0..run_length).collect();
    samples_by_time.sort_by(|one, other| times[*one].total_cmp(&times[*other]));
    // Yields the length of each step in time, and the sample at which it ends.
    let steps = || samples_by_time.windows(2).map(|pair| (times[pair[1]] - times[pair[0]], pair[1]));
    let mut positive_steps: Vec<f64> = steps().map(|(step, _)| step).filter(|step| *step > 0.0).collect();
    positive_steps.sort_by(f64::total_cmp);
    let median_step = positive_steps.get(positive_steps.len().saturating_sub(1) / 2).copied().unwrap_or(0.0);

    let report = |found: &mut dyn Iterator<Item = usize>, noun: &str, consequence: &str| {
        let first = found.next()?;
        let count = counted(1 + found.count() as u64, noun);
        let name = members.name(file_of_sample[first] as usize);
        let date = files[0].times.format(times[first]);
        Some(format!("the time axis has {count} (the first at {date} in {name}); {consequence}"))
    };
    let mut repeats = steps().filter(|(step, _)| *step == 0.0).map(|(_, sample)| sample);
    let mut reversals = (1..run_length).filter(|sample| times[*sample] < times[sample - 1]);
    // Months differ in length, so only a step of more than 1.5 times the median is a gap.
    let mut gaps = steps().filter(|(step, _)| *step > 1.5 * median_step).map(|(_, sample)| sample);
    // Members may overlap in time if the input shows that they are members: they have their own means, or their own
    // dimension in the only file. Otherwise the overlap may be a part of one record that is listed twice.
    let member_of = |sample: usize| member_starts.partition_point(|start| *start <= sample);
    let repeats_within_a_member = samples_by_time
        .windows(2)
        .any(|pair| times[pair[0]] == times[pair[1]] && member_of(pair[0]) == member_of(pair[1]));
    let is_ensemble = !repeats_within_a_member && (spec.center == Center::Member || files.len() == 1);
    let repetition = |text: String| {
        if is_ensemble { Problem::warning(text) } else { Problem::doubt(FailureCode::RepeatedSamples, text) }
    };
    let reports = [
        report(&mut repeats, "repeated time", "every copy counts as a sample").map(repetition),
        report(&mut reversals, "backward step", "the PCs are in the order of the files").map(Problem::warning),
        report(&mut gaps, "gap", "all samples have the same weight").map(Problem::warning),
    ];
    reports.into_iter().flatten().collect()
}

/// Divides the samples into groups that share a mean, by member and by calendar month or day as the spec says. Returns
/// the group of each sample, and the number of groups.
///
/// # Errors
/// `no_time` if the seasonal cycle is to be removed from a file without dates, or see [`check_members_are_apart`].
pub fn groups(
    spec: &Spec,
    members: &Members,
    files: &[Contents],
    warnings: &mut Vec<Problem>,
) -> Result<(Vec<u32>, u64), SpecFault> {
    if spec.center == Center::Member {
        check_members_are_apart(members, files)?;
    }
    // The index and size of each group, by member, month and day. A part of the key that does not matter is 0.
    let mut groups_by_key: BTreeMap<(u32, u8, u8), (u32, u32)> = BTreeMap::new();
    let mut groups = Vec::new();
    let mut first_member = 0;
    for (index, file) in files.iter().enumerate() {
        for sample in 0..file.samples {
            let member = if spec.center == Center::Member { (first_member + sample / file.steps()) as u32 } else { 0 };
            let (month, day) = match (spec.deseasonalize, file.times.dates()) {
                (Deseasonalize::None, _) => (0, 0),
                (period, Some(times)) => {
                    let (_, month, day) = times.calendar.date(times.seconds[sample as usize % times.seconds.len()]);
                    (month as u8, if period == Deseasonalize::Daily { day as u8 } else { 0 })
                }
                (_, None) => {
                    let detail = "removing the seasonal cycle requires a time coordinate with dates";
                    let fix = "add a time coordinate with units such as \"days since 1970-01-01\", or set \
                        `deseasonalize=none`";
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
        first_member += file.members;
    }
    // A short record naturally has only one 29 February, which deserves no warning.
    let singleton_count =
        groups_by_key.iter().filter(|((_, month, day), (_, size))| *size == 1 && (*month, *day) != (2, 29)).count();
    if singleton_count > 0 {
        let samples = counted(singleton_count as u64, "sample");
        warnings.push(Problem::warning(format!("the anomalies are zero in {samples}, whose mean has no other sample")));
    }
    Ok((groups, groups_by_key.len() as u64))
}

/// Checks that the files keep ensemble members separate, so that each member can be given its own mean.
///
/// # Errors
/// `conflict` if the times show that members are stacked along one axis, or continue from one ensemble's file to the next.
fn check_members_are_apart(members: &Members, files: &[Contents]) -> Result<(), SpecFault> {
    for (index, file) in files.iter().enumerate() {
        let refuse = |detail: &str, fix: &str| {
            let fix = format!("{fix}, or set `center=grand`");
            Err(members.blame(index, field_fault("/spec/center", FailureCode::Conflict, detail, fix)))
        };
        let times = file.times.values();
        let Some((start, later)) = times.split_first() else { continue };
        if file.members == 1 && later.contains(start) {
            let detail = "the file's times start again, so it seems to hold several members along one axis";
            return refuse(detail, "give the members their own dimension `member`");
        }
        let Some(previous) = files[..index].last() else { continue };
        if file.members > 1
            && file.members == previous.members
            && file.times.is_comparable(&previous.times)
            && previous.times.values().iter().all(|time| time < start)
        {
            let detail =
                "this file continues the members of the previous file in time, but each file would have its own means";
            return refuse(detail, "join the files along time");
        }
    }
    Ok(())
}

/// Returns the time of each sample for fitting a linear trend. Samples of files without times are numbered
/// consecutively.
///
/// # Errors
/// `no_time` if a time coordinate cannot be decoded, or one trend spans times that cannot be compared.
fn sample_times(
    spec: &Spec,
    size: Size,
    members: &Members,
    files: &[Contents],
    warnings: &mut Vec<Problem>,
) -> Result<Vec<f64>, SpecFault> {
    let mut times = Vec::new();
    let mut earlier_steps = 0;
    for (index, file) in files.iter().enumerate() {
        let refuse = |detail: String, fix: &str| {
            let fix = format!("{fix}, or set `detrend=false`");
            Err(members.blame(index, field_fault("/spec/detrend", FailureCode::NoTime, detail, fix)))
        };
        let own: Vec<f64> = match &file.times {
            TimeAxis::Unreadable(name) => {
                let detail =
                    format!("removing a trend requires times, but `{name}` cannot be read as dates or numbers");
                return refuse(detail, "give the samples a complete coordinate of dates or numbers");
            }
            TimeAxis::Absent => (earlier_steps..earlier_steps + file.steps()).map(|step| step as f64).collect(),
            known => known.values(),
        };
        if size.trends == 1 && !file.times.is_comparable(&files[0].times) {
            let detail =
                "one trend spans all files, but this file's times cannot be compared with those of the first file"
                    .into();
            return refuse(detail, "give all files times in the same calendar or units, set `center=member`");
        }
        times.extend(own.iter().cycle().take(file.samples as usize));
        earlier_steps += file.steps();
    }
    if files.iter().any(|file| file.times == TimeAxis::Absent) {
        let text = "without times, the trend assumes that the samples are consecutive and equally spaced";
        if files.len() as u64 > size.trends {
            // One trend spans several files, which is wrong if they are members of an ensemble.
            let fix = "join the files if they are, or set `center=member` for one trend per file";
            warnings.push(Problem::doubt(FailureCode::AssumedTimes, format!("{text}; {fix}")));
        } else if !files[0].variable.is_empty() {
            // A `.npy` file, which has no variable name, is not expected to have times.
            warnings.push(Problem::warning(text));
        }
    }
    // Dates have been checked already. Numbers matter only to the trend.
    let reference = &files[0].times;
    if matches!(reference, TimeAxis::Numbers { .. }) && files.iter().all(|file| file.times.is_comparable(reference)) {
        warnings.extend(irregularities(spec, members, files));
    }
    Ok(times)
}

/// Returns the time of each sample minus the mean time of its group, or nothing if no trend is removed.
///
/// These times are orthogonal to the groups, so a regression on them alone yields the slope of the joint least-squares
/// fit of the means and the trend (Frisch-Waugh-Lovell theorem).
///
/// # Errors
/// `no_time` if the times do not determine a trend.
pub fn trend_times(
    spec: &Spec,
    size: Size,
    members: &Members,
    files: &[Contents],
    spans: &[Span],
    groups: &[u32],
    warnings: &mut Vec<Problem>,
) -> Result<Vec<f64>, SpecFault> {
    if size.trends == 0 {
        return Ok(Vec::new());
    }
    let times = sample_times(spec, size, members, files, warnings)?;
    let time = |sample: usize| times[sample] - times[0];
    let mut totals = vec![(0.0, 0.0); size.groups as usize];
    for (sample, group) in groups.iter().enumerate() {
        let (sum, count) = &mut totals[*group as usize];
        *sum += time(sample);
        *count += 1.0;
    }
    let means = groups.iter().map(|group| totals[*group as usize]).map(|(sum, count)| sum / count);
    let centered: Vec<f64> = means.enumerate().map(|(sample, mean)| time(sample) - mean).collect();
    // Each trend needs times that vary. There is either one trend per member, or a single one for all samples.
    for span in spans.iter().take(size.trends as usize) {
        let samples = if size.trends > 1 { span.samples } else { size.samples };
        if centered[span.first as usize..][..samples as usize].iter().all(|time| time * time == 0.0) {
            let detail = "a trend requires samples at different times that share a mean, such as the same month of \
                different years";
            let fault = field_fault(
                "/spec/detrend",
                FailureCode::NoTime,
                detail,
                "use a longer record, or set `detrend=false`",
            );
            return Err(if size.trends > 1 { members.blame(span.file, fault) } else { fault });
        }
    }
    Ok(centered)
}
