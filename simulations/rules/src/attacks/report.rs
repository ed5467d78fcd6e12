//! Runs scenarios with several seeds and aggregates the outcomes.

use super::{Kind, Outcome, Scenario, run, run_with_duplication};
use crate::run_on_threads;

/// One-sided 95% quantiles of Student's t distribution for 1 to 9 degrees of freedom.
const STUDENT_T: [f64; 9] = [6.314, 2.920, 2.353, 2.132, 2.015, 1.943, 1.895, 1.860, 1.833];
/// The Poisson mean at which zero events occur with probability 5%.
const POISSON_ZERO: f64 = 2.996;

/// The outcomes of one scenario with different seeds.
#[derive(Clone, Debug)]
pub struct Cell {
    pub attack_permille: u32,
    pub runs: Vec<Outcome>,
}

impl Cell {
    pub fn mean(&self, of: impl Fn(&Outcome) -> f64) -> f64 {
        self.runs.iter().map(of).sum::<f64>() / self.runs.len() as f64
    }

    /// Returns the upper 95% confidence limit of the mean wrong-result rate.
    pub fn wrong_share_max(&self) -> f64 {
        let count = self.runs.len();
        let mean = self.mean(Outcome::wrong_share);
        let shards: u64 = self.runs.iter().map(|run| run.shards).sum();
        let least = POISSON_ZERO / shards.max(1) as f64;
        let Some(t) = STUDENT_T.get(count.wrapping_sub(2)) else { return mean.max(least) };
        let variance = self.runs.iter().map(|run| (run.wrong_share() - mean).powi(2)).sum::<f64>() / (count - 1) as f64;
        (mean + t * (variance / count as f64).sqrt()).max(least)
    }
}

/// Results for one attack at one percentage of dishonest agents.
#[derive(Clone, Debug)]
pub struct Row {
    pub kind: Kind,
    pub percent: usize,
    pub hub: Cell,
    pub duplication: Cell,
}

/// Runs a scenario once per attack rate, then runs the most damaging rate with the remaining seeds.
pub fn worst_cell(
    scenario: Scenario,
    rates_permille: &[u32],
    seeds: u64,
    threads: usize,
    run: impl Fn(Scenario) -> Outcome + Sync,
) -> Cell {
    let rates: Vec<u64> = rates_permille.iter().map(|rate| u64::from(*rate)).collect();
    let first =
        run_on_threads(&rates, threads, |rate| run(Scenario { seed: 1, attack_permille: rate as u32, ..scenario }));
    let worst = rates.iter().zip(&first).max_by(|(_, a), (_, b)| a.wrong_share().total_cmp(&b.wrong_share()));
    let (rate, first) = worst.expect("at least one attack rate is given");
    let attack_permille = *rate as u32;
    let seeds: Vec<u64> = (2..=seeds).collect();
    let more = run_on_threads(&seeds, threads, |seed| run(Scenario { seed, attack_permille, ..scenario }));
    Cell { attack_permille, runs: [vec![*first], more].concat() }
}

impl Row {
    pub fn run(scenario: Scenario, rates_permille: &[u32], seeds: u64, threads: usize) -> Row {
        Row {
            kind: scenario.bad,
            percent: scenario.bad_percent,
            hub: worst_cell(scenario, rates_permille, seeds, threads, run),
            duplication: worst_cell(scenario, rates_permille, seeds, threads, run_with_duplication),
        }
    }
}
