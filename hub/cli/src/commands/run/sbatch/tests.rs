//! Tests of the translation. `test_sbatch.py` runs whole scripts, and compares their files with those of real Slurm.

use super::directives::Directives;
use super::translate;

/// Returns the options of `forge run` for a directive and a command line, without the variables.
fn translated(directive: &str, command_line: &str) -> Result<String, String> {
    let header = format!("#!/bin/bash\n\n#SBATCH {directive}\n##SBATCH -N2\ntrue\n#SBATCH -N2\n");
    let words = Vec::from_iter(command_line.split(' ').map(String::from));
    let directives = Directives::from_script(&header, &words).map_err(|failure| failure.to_string())?;
    let mut options =
        translate::options(&directives, translate::Mode::InPlace).map_err(|failure| failure.to_string())?;
    options.retain(|option| !option.starts_with("--env=") && option != "--name=job.sh");
    Ok(options.join(" "))
}

#[test]
fn directives_have_slurms_units_and_spellings() {
    for (directive, expected) in [
        ("-t 90 # it's enough", "--time-limit=5400s"),
        ("--time=1-12", "--time-limit=129600s"),
        ("--time=UNLIMITED", "--time-limit=2592000s"),
        ("--time=770:00:00", "--time-limit=2592000s"),
        ("--mem 4gb --tmp=1T", "--memory=4096MiB --disk=1048576MiB"),
        ("--mem-per-cpu=500 -c4", "--cpus=4 --memory=2000MiB"),
        ("--ntasks-per-node=3 -c2 --mem-per-cpu=1G", "--cpus=6 --memory=6144MiB"),
        ("-d afterok:7:8,9,afterany:10", "--after=j7 --after=j8 --after=j9 --after-any=j10"),
        ("--gres=gpu", "--gpu=1"),
        ("--gres=gpu:a100:2", "--gpu=a100:2"),
        ("--gpus-per-node=2 --nodes=1-4", "--gpu=2"),
        ("--ntasks=4 --gpus-per-task=1", "--cpus=4 --gpu=4"),
        ("--ntasks-per-node=2 --gpus-per-task=a100:2", "--cpus=2 --gpu=a100:4"),
        ("--gpus-per-task=2", "--gpu=2"),
        ("-a 9,0-5:2,4%3", "--each=index=0,2,4,9 --max-concurrency=3"),
        ("--job 'a b' -p long --exclusive", "--name=a b"),
    ] {
        assert_eq!(translated(directive, "job.sh"), Ok(expected.to_owned()), "{directive}");
    }
}

#[test]
fn options_before_the_script_override_its_directives() {
    let options = translated("-N4 -a 1-9 --mem=1G", "-N1 --array=3 --mem-per-cpu=2G job.sh -c 8");
    assert_eq!(options, Ok("--memory=2048MiB --each=index=3".to_owned()));
}

#[test]
fn what_cannot_be_honoured_is_rejected_by_name() {
    for (directive, expected) in [
        ("-N 2", "--nodes=2"),
        ("-n 16 --ntasks-per-node=8", "several nodes"),
        ("--dependency=afternotok:7", "`afternotok` is not supported"),
        ("--dependency=afterok:7?afterok:8", "is not supported"),
        ("--dependency=afterok:", "lacks a job's ID"),
        ("--begin=now+1hour", "`--begin` is not supported"),
        ("--gres=gpu:1,lscratch:10", "only GPUs"),
        ("--mem=0", "above zero"),
        ("--array=5-1", "expected indices"),
        ("--array=1-5:0", "expected indices"),
        ("--array=0-4000000000", "exceeds 10000 tasks"),
        ("-e %q.err", "unknown placeholder"),
        ("-J 'a", "unclosed quote"),
        ("hetjob", "unexpected `hetjob`"),
    ] {
        let failure = translated(directive, "job.sh").expect_err(directive);
        assert!(failure.contains(expected), "{directive}: {failure}");
    }
}
