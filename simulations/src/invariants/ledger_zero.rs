//! Account balances sum to zero after every batch, and only designated accounts are negative.

use super::{Invariant, Observation, ensure};

pub struct LedgerZero;

impl Invariant for LedgerZero {
    fn name(&self) -> &'static str {
        "ledger_zero"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, world, .. } = observation else { return Ok(()) };
        let sum = world.ledger.sum();
        ensure(sum == 0, || format!("after batch {} the accounts sum to {sum}", batch.head.batches))?;
        let mut accounts = world.ledger.balances();
        let negative = accounts.find(|(account, balance)| *balance < 0 && !account.may_be_negative());
        ensure(negative.is_none(), || {
            format!("after batch {} an account is negative: {negative:?}", batch.head.batches)
        })
    }
}
