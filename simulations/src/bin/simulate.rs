//! Runs seeds and prints a summary.

use forge_simulations::long_shards::LongShards;
use forge_simulations::{Corpus, Options, cpu_count, plan_of, run_on_threads, run_seed};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

const USAGE: &str = "simulate [--seeds N] [--first SEED] [--twice N] [--threads N] [--seed SEED [--trace FILE]] [--no-faults] [--plan] \
     [--until INVARIANT] [--long-shards [MINUTES]] [--hub-faults] [--liveness] [--cuts] [--wide-area] [--upgrade] [--durability] [--declared] [--churn] [--verbose]";

/// The number of panics on any thread. The hub survives those of its tasks, so no invariant would notice them.
static PANIC_COUNT: AtomicUsize = AtomicUsize::new(0);

struct Arguments {
    seeds: u64,
    first: u64,
    twice: u64,
    threads: usize,
    trace: Option<String>,
    /// Stop at the first failure of this invariant.
    until: Option<String>,
    options: Options,
    plan: bool,
    /// Simulate a cluster that grows and shrinks, without agents and jobs.
    churn: bool,
    verbose: bool,
}

fn arguments() -> Result<Arguments, String> {
    let mut parsed = Arguments {
        // By default, `--cuts` runs each of its cases once.
        seeds: if std::env::args().any(|word| word == "--cuts") { forge_simulations::cuts::case_count() } else { 300 },
        first: 1,
        twice: 50,
        threads: cpu_count(),
        trace: None,
        until: None,
        options: Options::default(),
        plan: false,
        churn: false,
        verbose: false,
    };
    let mut words = std::env::args().skip(1).peekable();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(format!("{word} requires a value\n{USAGE}"));
        let number = |text: String| text.parse::<u64>().map_err(|_| format!("invalid number `{text}`\n{USAGE}"));
        match word.as_str() {
            "--seeds" => parsed.seeds = number(value()?)?,
            "--first" => parsed.first = number(value()?)?,
            "--twice" => parsed.twice = number(value()?)?,
            "--threads" => parsed.threads = number(value()?)?.max(1) as usize,
            "--seed" => (parsed.first, parsed.seeds, parsed.twice) = (number(value()?)?, 1, 0),
            "--trace" => parsed.trace = Some(value()?),
            "--until" => parsed.until = Some(value()?),
            "--no-faults" => parsed.options.without_faults = true,
            "--long-shards" => {
                let minutes = words.next_if(|next| !next.starts_with("--")).map(number).transpose()?;
                parsed.options.long_shards = Some(minutes.map_or(Ok(LongShards::SHORTEST), LongShards::of_minutes)?);
            }
            "--durability" => parsed.options.durability = true,
            "--declared" => parsed.options.declared = true,
            "--hub-faults" => parsed.options.hub_faults = true,
            "--liveness" => parsed.options.liveness = true,
            "--cuts" => parsed.options.cuts = true,
            "--wide-area" => parsed.options.wide_area = true,
            "--upgrade" => parsed.options.upgrade = true,
            "--plan" => parsed.plan = true,
            "--churn" => parsed.churn = true,
            "--verbose" => parsed.verbose = true,
            _ => return Err(USAGE.into()),
        }
    }
    parsed.options.keep_lines = parsed.trace.is_some();
    Ok(parsed)
}

fn main() -> ExitCode {
    let arguments = match arguments() {
        Ok(arguments) => arguments,
        Err(reason) => {
            eprintln!("{reason}");
            return ExitCode::from(2);
        }
    };
    if arguments.verbose {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).init();
    }
    if arguments.plan {
        println!("{:#?}", plan_of(arguments.first, arguments.options));
    }
    if arguments.churn {
        for seed in arguments.first..arguments.first + arguments.seeds {
            println!("{:#?}", forge_simulations::churn::run(seed));
        }
        return ExitCode::SUCCESS;
    }
    count_panics();
    let started = Instant::now();
    let corpus = run_simulation(&arguments);
    print!("{corpus}");
    println!("wall seconds       {:.1} on {} threads", started.elapsed().as_secs_f64(), arguments.threads);
    let has_panicked = PANIC_COUNT.load(Ordering::Relaxed) > 0;
    if corpus.failures.is_empty() && !has_panicked { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn count_panics() {
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANIC_COUNT.fetch_add(1, Ordering::Relaxed);
        print_panic(panic);
    }));
}

/// Runs all seeds, repeating the first `--twice` of them. Stops early if the `--until` invariant fails.
fn run_simulation(arguments: &Arguments) -> Corpus {
    let found = AtomicBool::new(false);
    let seeds: Vec<u64> = (arguments.first..arguments.first + arguments.seeds).collect();
    let runs = run_on_threads(&seeds, arguments.threads, |seed| {
        if found.load(Ordering::Relaxed) {
            return None;
        }
        let earlier_panic_count = PANIC_COUNT.load(Ordering::Relaxed);
        let run = || std::panic::catch_unwind(|| run_seed(seed, arguments.options));
        let Ok(report) = run() else {
            eprintln!("REPRODUCE seed={seed}: the simulator itself panicked");
            std::process::exit(3);
        };
        if PANIC_COUNT.load(Ordering::Relaxed) > earlier_panic_count {
            eprintln!("REPRODUCE seed={seed}: a thread panicked in this run, or in a concurrent one");
        }
        if let Some(file) = &arguments.trace {
            std::fs::write(file, report.lines.join("\n")).unwrap_or_else(|e| eprintln!("{file}: {e}"));
        }
        if arguments.until.as_ref().is_some_and(|name| report.has_failed(name)) {
            found.store(true, Ordering::Relaxed);
        }
        let again = if seed - arguments.first < arguments.twice { run().ok() } else { None };
        Some((report, again))
    });
    let mut corpus = Corpus::default();
    for (report, again) in runs.iter().flatten() {
        corpus.add(report);
        if let Some(again) = again {
            corpus.compare(report, again);
        }
    }
    // The summary shows only the first failures.
    corpus.failures.sort_by_key(|(_, failure)| Some(failure.invariant) != arguments.until.as_deref());
    corpus
}
