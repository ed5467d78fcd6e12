//! The part of this machine that Slurm has allocated. Many sites do not enforce it with cgroups.
//!
//! Source: "Output environment variables" in `sbatch(1)`, and `squeue(1)`.

use super::tool;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const SQUEUE_TIMEOUT: Duration = Duration::from_secs(20);

/// A Slurm job's share of this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Allocation {
    job: u64,
    pub cpus: u32,
    /// The memory limit, unless the job may use all of the node's.
    pub memory_bytes: Option<u64>,
    /// The job's end as a Unix time, which Slurm provides from version 23.02.
    end_s: Option<u64>,
}

impl Allocation {
    /// Returns the resources that Slurm has allocated to the job in which this process runs, or `None` outside a Slurm
    /// job.
    pub fn this() -> Option<Allocation> {
        Allocation::from_variables(|name| std::env::var(name).ok())
    }

    /// Reads the allocation from Slurm's environment variables, which `variable` looks up. A value of 0 counts as
    /// unset.
    fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Option<Allocation> {
        let number = |name: &str| variable(name)?.parse::<u64>().ok().filter(|number| *number > 0);
        let cpus = number("SLURM_CPUS_ON_NODE")?;
        let memory_mib = number("SLURM_MEM_PER_NODE")
            .or_else(|| number("SLURM_MEM_PER_GPU")?.checked_mul(number("SLURM_GPUS_ON_NODE")?))
            .or_else(|| number("SLURM_MEM_PER_CPU")?.checked_mul(cpus));
        Some(Allocation {
            job: number("SLURM_JOB_ID")?,
            cpus: cpus.try_into().ok()?,
            memory_bytes: memory_mib.and_then(|mib| mib.checked_mul(1 << 20)),
            end_s: number("SLURM_JOB_END_TIME"),
        })
    }

    /// Returns the time until Slurm ends the job, unless that is unlimited or unknown. It may block for seconds.
    pub fn time_left(&self) -> Option<Duration> {
        if let Some(end_s) = self.end_s {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
            return Some(Duration::from_secs(end_s).saturating_sub(now));
        }
        let mut squeue = tool::command("squeue");
        squeue.args(["--noheader", "--format=%A %L", &format!("--jobs={}", self.job)]);
        match tool::run(&mut squeue, SQUEUE_TIMEOUT) {
            Ok(listing) => time_left_in(&listing, self.job),
            Err(error) => {
                tracing::warn!(
                    "cannot tell when this Slurm allocation ends, so pass --time-limit to let the agent stop in time: \
                     `squeue` {error}"
                );
                None
            }
        }
    }
}

/// Parses a job's remaining time, `[DAYS-][HOURS:]MINUTES:SECONDS`, from the output of `squeue`. That output can list
/// other jobs too, if the job's ID is also the ID of its array.
fn time_left_in(listing: &str, job: u64) -> Option<Duration> {
    let prefix = format!("{job} ");
    let text = listing.lines().find_map(|line| line.strip_prefix(&prefix))?;
    let mut seconds = 0;
    for (part, unit_s) in text.trim().rsplit([':', '-']).zip([1, 60, 3600, 86_400]) {
        seconds += u64::from(part.parse::<u32>().ok()?) * unit_s;
    }
    Some(Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_found_however_it_was_requested() {
        let memory_mib = |request: &str| {
            let all = format!("SLURM_JOB_ID=7 SLURM_CPUS_ON_NODE=3 {request}");
            let variable = |name: &str| all.split(' ').find_map(|pair| Some(pair.strip_prefix(name)?[1..].to_owned()));
            Allocation::from_variables(variable).expect("this is an allocation").memory_bytes.map(|bytes| bytes >> 20)
        };
        assert_eq!(memory_mib("SLURM_MEM_PER_NODE=500"), Some(500));
        assert_eq!(memory_mib("SLURM_MEM_PER_CPU=100"), Some(300));
        assert_eq!(memory_mib("SLURM_MEM_PER_GPU=100 SLURM_GPUS_ON_NODE=2"), Some(200));
        assert_eq!(memory_mib("SLURM_MEM_PER_NODE=0"), None);
        assert_eq!(memory_mib(""), None);
    }

    #[test]
    fn time_left_is_that_of_the_agents_own_job() {
        let listing = "squeue: warning: slow\n11 4:59\n1 1-02:00:03\n2 UNLIMITED";
        let seconds = [11, 1, 2, 3].map(|job| time_left_in(listing, job).map(|left| left.as_secs()));
        assert_eq!(seconds, [Some(299), Some(93_603), None, None]);
    }
}
