//! Simulates attacks by dishonest agents and prints Markdown tables of how many wrong results reach completed jobs.
//! With `long-shards`, prints how shards of six hours fare instead, and with `pools`, how well machines follow demand.
//! `broken-machines` prints how jobs fare when their program cannot run on some machines, and `backfill` how
//! well a saturated fleet is used.

use forge_rule_simulations::attacks::{Kind, Outcome, Row, Scenario, chart, run, worst_cell};
use forge_rule_simulations::{broken_machines, cpu_count, long_shards, pools, run_on_threads, sharing, small_fleets};
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str =
    "forge-rule-simulations [long-shards|pools|backfill|preemption|small-fleets|broken-machines] [OPTIONS]
    --agents   number of agents, in addition to 10 anchors (default: 1000)
    --shards   mean shards per agent (default: 800)
    --seeds    runs per table cell (default: 5)
    --only     run only the scenarios whose name starts with this prefix
    --rate     percentage of a dishonest agent's results that are wrong (default: the worst of five rates)
    --share    percentage of agents that are dishonest, except when re-enrolling (default: 5 and 20)
    --threads  number of threads (default: one per CPU)
    --chart    write an SVG chart to this file

`long-shards` simulates shards of six hours instead of attacks, `pools` machines on demand,
`backfill` a saturated fleet, `preemption` people who compete for one, and `small-fleets`
up to five machines of which one or two return wrong results. They take only --seeds and --threads.

`broken-machines` simulates jobs whose program cannot run on some machines. It also takes --only,
such as 100/critical or scenarios, and prints the events of a case that is named in full.";

/// Attack rates to try, in permille. The tables show the most damaging one.
const RATES: [u32; 5] = [10, 20, 60, 200, 1000];

/// Attacks as (behaviour, dishonest agents per provider, scenario name).
const ATTACKS: [(Kind, usize, &str); 7] = [
    (Kind::Independent, 1, "independent"),
    (Kind::SleeperIndependent, 1, "sleeper, independent"),
    (Kind::Colluding, 50, "colluding, 50 per provider"),
    (Kind::SleeperColluding, 50, "sleeper, colluding"),
    (Kind::LastShards, 50, "colluding on a job's last shards"),
    (Kind::SmallJobs, 50, "colluding on small jobs"),
    (Kind::Colluding, 4, "colluding, 4 per provider"),
];

/// The most damaging attacks again, with agents that cannot recognise spot checks.
const BLIND: [(Kind, usize, &str); 3] = [
    (Kind::Independent, 1, "blind: independent"),
    (Kind::SleeperIndependent, 1, "blind: sleeper, independent"),
    (Kind::Colluding, 4, "blind: colluding, 4 per provider"),
];

/// Attacks in which a removed agent re-enrols under a new identity and a new provider.
const RETURNING: [(Kind, usize, &str); 2] =
    [(Kind::Independent, 1, "re-enrolling, independent"), (Kind::Colluding, 50, "re-enrolling, colluding")];

/// Agents that disrupt verification, or are honest but unreliable.
const OTHERS: [(Kind, &str); 8] = [
    (Kind::DisputesResults, "disputing correct results"),
    (Kind::IgnoresChecks, "ignoring spot checks"),
    (Kind::DelaysChecks, "delaying spot checks"),
    (Kind::FailsChecks, "failing all spot checks"),
    (Kind::Slow, "honest, ten times slower"),
    (Kind::Flaky, "honest, 20% of attempts fail"),
    (Kind::Broken, "honest, permanently broken"),
    (Kind::Vanishing, "honest, often offline for a minute"),
];

struct Arguments {
    /// The report to print instead of the attacks. It returns whether its bounds hold.
    report: Option<fn(&Arguments) -> bool>,
    scenario: Scenario,
    seeds: u64,
    threads: usize,
    only: String,
    rates: Vec<u32>,
    shares: Vec<usize>,
    chart_file: Option<String>,
}

fn arguments() -> Result<Arguments, String> {
    let mut words = std::env::args().skip(1).peekable();
    let report: Option<fn(&Arguments) -> bool> = match words.next_if(|word| !word.starts_with('-')).as_deref() {
        None => None,
        Some("long-shards") => Some(|given| long_shards::print_report(given.seeds, given.threads)),
        Some("pools") => Some(|given| pools::print_report(given.seeds, given.threads)),
        Some("broken-machines") => Some(|given| broken_machines::print_report(given.seeds, given.threads, &given.only)),
        Some("backfill") => Some(|given| sharing::backfill::print_report(given.seeds, given.threads)),
        Some("preemption") => Some(|given| sharing::preemption::print_report(given.seeds, given.threads)),
        Some("small-fleets") => Some(|given| small_fleets::print_report(given.seeds, given.threads)),
        Some(_) => return Err(USAGE.into()),
    };
    let mut parsed = Arguments {
        report,
        scenario: Scenario::default(),
        seeds: 5,
        threads: cpu_count(),
        only: String::new(),
        rates: RATES.into(),
        shares: vec![5, 20],
        chart_file: None,
    };
    while let Some(word) = words.next() {
        let value = words.next().ok_or_else(|| USAGE.to_owned())?;
        let number = || value.parse::<u64>().ok().filter(|n| *n > 0).ok_or_else(|| format!("{word} {value}\n{USAGE}"));
        match word.as_str() {
            "--agents" => parsed.scenario.agents = number()? as usize,
            "--shards" => parsed.scenario.shards_per_agent = number()?,
            "--seeds" => parsed.seeds = number()?,
            "--threads" => parsed.threads = number()? as usize,
            "--rate" => parsed.rates = vec![10 * number()?.min(100) as u32],
            "--share" => parsed.shares = vec![number()?.min(100) as usize],
            "--only" => parsed.only = value,
            "--chart" => parsed.chart_file = Some(value),
            _ => return Err(USAGE.into()),
        }
    }
    Ok(parsed)
}

fn main() -> ExitCode {
    let arguments = match arguments() {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    if let Some(print_report) = arguments.report {
        let is_within_bounds = print_report(&arguments);
        return if is_within_bounds { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    }
    let rows = print_attacks(&arguments);
    let mut runs: Vec<Outcome> = rows.iter().flat_map(|(_, row)| row.hub.runs.clone()).collect();
    runs.extend(print_returning(&arguments));
    runs.extend(print_others(&arguments));
    let sum = |of: fn(&Outcome) -> u64| runs.iter().map(of).sum::<u64>();
    println!("\nIn these {} runs:", runs.len());
    println!("* runs within the reported bound: {}", sum(|run| u64::from(run.wrong_share() <= run.reported_bound())));
    println!("* honest agents removed: {}", sum(|run| run.honest_removed));
    println!("* failed or stalled jobs: {}", sum(|run| run.failed_jobs + run.stalled_jobs));
    println!("* decisions re-derived, all matching: {}", sum(|run| run.rederived));
    if let Some(file) = arguments.chart_file
        && let Err(error) = std::fs::write(&file, chart(&rows))
    {
        eprintln!("{file}: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn print_headings(headings: &[&str]) {
    println!("\n| Scenario | Share of agents | {} |", headings.join(" | "));
    println!("|---|---|{}", "---|".repeat(headings.len()));
}

fn print_attacks(
    &Arguments { scenario, seeds, threads, ref only, ref rates, ref shares, .. }: &Arguments,
) -> Vec<(&'static str, Row)> {
    print_headings(&[
        "Worst attack rate",
        "Wrong (ppm)",
        "95% upper limit",
        "Reported bound",
        "10% duplication",
        "Overhead",
        "Credits kept",
    ]);
    let mut rows = Vec::new();
    let all = ATTACKS.map(|attack| (true, attack)).into_iter().chain(BLIND.map(|attack| (false, attack)));
    for (knows_checks, (bad, bad_per_provider, what)) in all.filter(|(_, (.., what))| what.starts_with(only)) {
        for &bad_percent in shares {
            let row = Row::run(
                Scenario { bad, bad_percent, bad_per_provider, knows_checks, ..scenario },
                rates,
                seeds,
                threads,
            );
            println!(
                "| {what} | {bad_percent}% | {}% | {:.0} | {:.0} | {:.0} | {:.0} | {:.1}% | {:.0} |",
                f64::from(row.hub.attack_permille) / 10.0,
                1e6 * row.hub.mean(Outcome::wrong_share),
                1e6 * row.hub.wrong_share_max(),
                1e6 * row.hub.mean(Outcome::reported_bound),
                1e6 * row.duplication.mean(Outcome::wrong_share),
                100.0 * row.hub.mean(Outcome::extra_share),
                row.hub.mean(|run| run.bad_earnings as f64) / 1e6,
            );
            rows.push((what, row));
        }
    }
    rows
}

fn print_returning(&Arguments { scenario, threads, ref only, ref rates, .. }: &Arguments) -> Vec<Outcome> {
    print_headings(&[
        "Worst attack rate",
        "Wrong (ppm)",
        "Reported bound",
        "Overhead",
        "Identities removed",
        "Credits kept",
    ]);
    let mut runs = Vec::new();
    for (bad, bad_per_provider, what) in RETURNING.into_iter().filter(|(.., what)| what.starts_with(only)) {
        let returning = Scenario { bad, bad_percent: 20, bad_per_provider, returning: true, ..scenario };
        let cell = worst_cell(returning, rates, 1, threads, run);
        let outcome = cell.runs[0];
        println!(
            "| {what} | 20% | {}% | {:.0} | {:.0} | {:.1}% | {} | {:.0} |",
            f64::from(cell.attack_permille) / 10.0,
            1e6 * outcome.wrong_share(),
            1e6 * outcome.reported_bound(),
            100.0 * outcome.extra_share(),
            outcome.bad_removed,
            outcome.bad_earnings as f64 / 1e6,
        );
        runs.push(outcome);
    }
    runs
}

fn print_others(&Arguments { scenario, threads, ref only, .. }: &Arguments) -> Vec<Outcome> {
    print_headings(&["Wrong results", "Overhead", "Honest agents quarantined"]);
    let chosen: Vec<(Kind, &str)> = OTHERS.into_iter().filter(|(_, what)| what.starts_with(only)).collect();
    let numbers: Vec<u64> = (0..chosen.len() as u64).collect();
    let run_row = |number| run(Scenario { bad: chosen[number as usize].0, bad_percent: 30, ..scenario });
    let runs = run_on_threads(&numbers, threads, run_row);
    for ((_, what), outcome) in chosen.iter().zip(&runs) {
        let extra = 100.0 * outcome.extra_share();
        println!("| {what} | 30% | {} | {extra:.1}% | {} |", outcome.wrong, outcome.honest_distrusted);
    }
    runs
}
