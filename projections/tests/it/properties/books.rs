//! The books after many operations. `rig::Hub` checks them after every event: they sum to zero, and no customer or provider owes
//! anything.

use super::{Act, Play, acts};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

/// Operations on one hub, before another one begins.
const EACH: usize = 2_000;

/// A million operations if `FORGE_FULL` is set, which takes minutes.
#[test]
fn the_books_balance_after_any_operation() {
    let count = if std::env::var_os("FORGE_FULL").is_some() { 1_000_000 } else { 2 * EACH };
    let mut random = TestRunner::deterministic();
    let (mut batches, mut paid) = (0, 0);
    for _ in 0..count / EACH {
        let mut play = Play::new();
        for _ in 0..EACH {
            let act = acts().new_tree(&mut random).expect("every act can be drawn").current();
            if let Act::Tick(ms) = act {
                play.hub.pass(u64::from(ms) * 100, |_| {});
            }
            let facts = play.facts(&act);
            play.hub.batch_of_admitted(facts);
        }
        batches += play.hub.batches;
        paid += play
            .providers
            .iter()
            .filter(|provider| play.hub.leader.ledger.earnings(**provider).clawed_back > 0)
            .count();
    }
    assert!(
        batches > count as u64 / 4 && paid > 0,
        "most operations do something: {batches} turns, {paid} with refunds"
    );
}
