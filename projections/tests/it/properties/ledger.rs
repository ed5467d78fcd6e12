//! Ledger invariants over long random histories.
//!
//! The harness checks after every event that the ledger sums to zero.

use super::{Action, Driver, actions};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

/// Number of operations to run on each hub before starting a fresh one.
const OPERATIONS_PER_HUB: usize = 2_000;
/// Voided payments are rare, so the test continues on up to this many more hubs until it has seen one.
const EXTRA_HUBS_MAX: usize = 16;

/// Runs a million operations if `FORGE_FULL` is set, which takes several minutes.
#[test]
fn ledger_balances_after_any_operation() {
    let count = if forge_test_support::is_full() { 1_000_000 } else { 2 * OPERATIONS_PER_HUB };
    let mut random = TestRunner::deterministic();
    let mut batches = 0;
    let mut voids = 0;
    for hub in 0..count / OPERATIONS_PER_HUB + EXTRA_HUBS_MAX {
        if hub >= count / OPERATIONS_PER_HUB && voids > 0 {
            break;
        }
        let mut driver = Driver::new();
        for _ in 0..OPERATIONS_PER_HUB {
            let action = actions().new_tree(&mut random).expect("the strategy should generate an action").current();
            if let Action::Tick(ms) = action {
                driver.hub.advance(u64::from(ms) * 100, |hub| {
                    voids += hub.exported.iter().filter(|event| event.name == "credit.voided").count();
                });
            }
            let facts = driver.facts(&action);
            driver.hub.batch_of_admitted(facts);
        }
        batches += driver.hub.follower.head.batches;
    }
    assert!(
        batches > count as u64 / 5 && voids > 0,
        "too few operations had an effect: {batches} batches, {voids} voided payments"
    );
}
