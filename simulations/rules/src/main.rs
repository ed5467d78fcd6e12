//! Lets agents cheat in many ways, and prints how many wrong results get into finished jobs: tables in Markdown.

use forge_rule_simulations::cheating::{Kind, Outcome, Row, Scenario, chart, run, worst_cell};
use forge_rule_simulations::{core_count, run_on_threads};
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str =
    "forge-rule-simulations [--agents N] [--shards N] [--seeds N] [--threads N] [--only TEXT] [--picture FILE.svg]
    --agents   agents beside the ten of the operator (1000)
    --shards   shards for each agent on average (800)
    --seeds    runs of each cell (5)
    --only     rows whose description begins with this";

/// How often a cheat cheats where it could. The worst of them is shown. Units: permille.
const RATES: [u32; 5] = [10, 20, 60, 200, 1000];

/// How they cheat, how many of them belong to one provider, and that in words.
const CHEATS: [(Kind, usize, &str); 7] = [
    (Kind::Liar, 1, "cheat alone"),
    (Kind::SleepingLiar, 1, "alone, after 400 honest results"),
    (Kind::Ring, 50, "collude, 50 to a provider"),
    (Kind::SleepingRing, 50, "collude after 400 honest results"),
    (Kind::LastShards, 50, "collude in the last shards of a job"),
    (Kind::SmallJobs, 50, "collude in small jobs"),
    (Kind::Ring, 4, "collude, 4 to a provider"),
];

/// The most harmful of them once more, if they cannot tell checks from work.
const BLIND: [(Kind, usize, &str); 3] = [
    (Kind::Liar, 1, "blind: cheat alone"),
    (Kind::SleepingLiar, 1, "blind: alone, after 400 honest results"),
    (Kind::Ring, 4, "blind: collude, 4 to a provider"),
];

/// After a removal, the same machine enrols again: as a new agent of a new provider.
const RETURNING: [(Kind, usize, &str); 2] =
    [(Kind::Liar, 1, "return, and cheat alone"), (Kind::Ring, 50, "return, and collude")];

/// These cheat in other ways, or are honest but unreliable.
const OTHERS: [(Kind, &str); 8] = [
    (Kind::Framer, "contradict right results of others"),
    (Kind::Refuser, "never answer checks"),
    (Kind::Delayer, "answer checks very late"),
    (Kind::Saboteur, "report all checks as failed"),
    (Kind::Slow, "honest, ten times slower"),
    (Kind::Flaky, "honest, every fifth attempt fails"),
    (Kind::Broken, "honest, and break for good"),
    (Kind::Vanishing, "honest, often offline for a minute"),
];

struct Arguments {
    scenario: Scenario,
    seeds: u64,
    threads: usize,
    only: String,
    picture: Option<String>,
}

fn arguments() -> Result<Arguments, String> {
    let mut parsed = Arguments {
        scenario: Scenario::default(),
        seeds: 5,
        threads: core_count(),
        only: String::new(),
        picture: None,
    };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let value = words.next().ok_or_else(|| USAGE.to_owned())?;
        let number = || value.parse::<u64>().ok().filter(|n| *n > 0).ok_or_else(|| format!("{word} {value}\n{USAGE}"));
        match word.as_str() {
            "--agents" => parsed.scenario.agents = number()? as usize,
            "--shards" => parsed.scenario.shards_per_agent = number()?,
            "--seeds" => parsed.seeds = number()?,
            "--threads" => parsed.threads = number()? as usize,
            "--only" => parsed.only = value,
            "--picture" => parsed.picture = Some(value),
            _ => return Err(USAGE.into()),
        }
    }
    Ok(parsed)
}

fn main() -> ExitCode {
    let arguments = match arguments() {
        Ok(arguments) => arguments,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::from(2);
        }
    };
    let rows = print_cheats(&arguments);
    let mut runs: Vec<Outcome> = rows.iter().flat_map(|(_, row)| row.hub.runs.clone()).collect();
    runs.extend(print_returning(&arguments));
    runs.extend(print_others(&arguments));
    let sum = |of: fn(&Outcome) -> u64| runs.iter().map(of).sum::<u64>();
    println!("\nIn these {} runs:", runs.len());
    println!("* runs within the stated bound: {}", sum(|run| u64::from(run.wrong_share() <= run.stated_share())));
    println!("* honest agents removed: {}", sum(|run| run.honest_removed));
    println!("* jobs that failed or hang: {}", sum(|run| run.failed_jobs + run.hanging_jobs));
    println!("* decisions derived again, all equal: {}", sum(|run| run.rederived));
    if let Some(file) = arguments.picture
        && let Err(error) = std::fs::write(&file, chart(&rows))
    {
        eprintln!("{file}: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn print_headings(headings: &[&str]) {
    println!("\n| Agents that … | Of all agents | {} |", headings.join(" | "));
    println!("|---|---|{}", "---|".repeat(headings.len()));
}

fn print_cheats(&Arguments { scenario, seeds, threads, ref only, .. }: &Arguments) -> Vec<(&'static str, Row)> {
    print_headings(&["Worst rate", "Wrong in a million", "Upper limit", "Stated bound", "A tenth twice", "Extra work"]);
    let mut rows = Vec::new();
    let all = CHEATS.map(|cheat| (true, cheat)).into_iter().chain(BLIND.map(|cheat| (false, cheat)));
    for (knows_checks, (bad, bad_per_provider, what)) in all.filter(|(_, (.., what))| what.starts_with(only)) {
        for bad_percent in [5, 20] {
            let row = Row::run(
                Scenario { bad, bad_percent, bad_per_provider, knows_checks, ..scenario },
                &RATES,
                seeds,
                threads,
            );
            println!(
                "| {what} | {bad_percent} % | {} % | {:.0} | {:.0} | {:.0} | {:.0} | {:.1} % |",
                f64::from(row.hub.cheating_permille) / 10.0,
                1e6 * row.hub.mean(Outcome::wrong_share),
                1e6 * row.hub.wrong_share_max(),
                1e6 * row.hub.mean(Outcome::stated_share),
                1e6 * row.duplication.mean(Outcome::wrong_share),
                100.0 * row.hub.mean(Outcome::extra_share),
            );
            rows.push((what, row));
        }
    }
    rows
}

fn print_returning(&Arguments { scenario, threads, ref only, .. }: &Arguments) -> Vec<Outcome> {
    print_headings(&["Worst rate", "Wrong in a million", "Stated bound", "Extra work", "Names used up"]);
    let mut runs = Vec::new();
    for (bad, bad_per_provider, what) in RETURNING.into_iter().filter(|(.., what)| what.starts_with(only)) {
        let returning = Scenario { bad, bad_percent: 20, bad_per_provider, returning: true, ..scenario };
        let cell = worst_cell(returning, &RATES, 1, threads, run);
        let outcome = cell.runs[0];
        println!(
            "| {what} | 20 % | {} % | {:.0} | {:.0} | {:.1} % | {} |",
            f64::from(cell.cheating_permille) / 10.0,
            1e6 * outcome.wrong_share(),
            1e6 * outcome.stated_share(),
            100.0 * outcome.extra_share(),
            outcome.bad_removed,
        );
        runs.push(outcome);
    }
    runs
}

fn print_others(&Arguments { scenario, threads, ref only, .. }: &Arguments) -> Vec<Outcome> {
    print_headings(&["Wrong results", "Extra work", "Honest agents quarantined at the end"]);
    let chosen: Vec<(Kind, &str)> = OTHERS.into_iter().filter(|(_, what)| what.starts_with(only)).collect();
    let numbers: Vec<u64> = (0..chosen.len() as u64).collect();
    let run_row = |number| run(Scenario { bad: chosen[number as usize].0, bad_percent: 30, ..scenario });
    let runs = run_on_threads(&numbers, threads, run_row);
    for ((_, what), outcome) in chosen.iter().zip(&runs) {
        let extra = 100.0 * outcome.extra_share();
        println!("| {what} | 30 % | {} | {extra:.1} % | {} |", outcome.wrong, outcome.honest_distrusted);
    }
    runs
}
