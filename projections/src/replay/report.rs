//! The report of a replay, and its JSON for `forge log verify` and `forge log replay`.

use crate::export::json::{Object, fields};
use crate::state::World;
use alloc::string::{String, ToString};
use forge_event::unit::signed;
use forge_event::*;
use serde::Serialize;

named! {
    /// What is wrong with a log.
    pub enum FaultCode {
        /// A frame's checksum does not fit.
        Checksum = "checksum",
        /// A turn does not continue the hash chain, or the trailer does not fit.
        Chain = "chain",
        /// The file ends before its trailer.
        Truncated = "truncated",
        /// A version, event or field that this program does not know, or that is not in canonical form.
        UnknownEvent = "unknown-event",
        /// The file is in a format version that this build does not support.
        UnsupportedFormat = "unsupported-format",
        /// A fact is not admitted.
        FactRefused = "fact-refused",
        /// A recorded decision is not the one that the policy derives.
        DecisionDiffers = "decision-differs",
        /// The recorded checks of a result, or a job's document, differ from what the family computes.
        ResultDiffers = "result-differs",
        /// A seal's signature does not fit.
        BadSeal = "bad-seal",
        /// The accounts do not sum to zero.
        Ledger = "ledger",
    }
}

/// The first fault of a log.
#[derive(Clone, PartialEq, Eq, Serialize, Debug)]
pub struct Fault {
    pub code: FaultCode,
    /// The event at fault, or the first one of its turn.
    pub index: EventIndex,
    /// From 1.
    pub batch: u64,
    /// Position of the turn in the file. Units: bytes.
    pub offset: usize,
    /// All events up to this one are correct.
    pub last_good_index: EventIndex,
    pub detail: String,
}

#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The state after the last turn. After a fault, only its head is of use: the end of the correct turns.
    pub world: World,
    /// Decisions that were derived again and are equal.
    pub rederived: u64,
    /// Results whose checks were run again.
    pub rechecked: u64,
    /// Result documents that were computed again.
    pub recomputed: u64,
    /// Signatures that were checked.
    pub seals: u64,
    pub fault: Option<Fault>,
}

impl Report {
    pub fn is_ok(&self) -> bool {
        self.fault.is_none()
    }

    /// Sum over all accounts. Units: micro-credits.
    pub fn ledger_sum(&self) -> i128 {
        self.world.accounting.sum()
    }

    /// The object `forge log verify -o json` prints.
    pub fn verify_json(&self) -> String {
        self.verified().end()
    }

    fn verified(&self) -> Object {
        let o = Object::new().field("ok", self.is_ok());
        if let Some(fault) = &self.fault {
            return o.field("error", fault);
        }
        fields!(o, self.world.head, events batches)
            .field("head", self.world.head.digest)
            // A decision that differs is a fault.
            .object("decisions", [("rederived", self.rederived), ("differ", 0)])
            .field("ledger_sum", signed(self.ledger_sum()))
            .field("results_rechecked", self.rechecked)
            .field("documents_refinished", self.recomputed)
            .field("seals_checked", self.seals)
    }

    /// The object `forge log replay -o json` prints: the one of `verify`, and the final state.
    pub fn replay_json(&self) -> String {
        let jobs = self.world.jobs.jobs.iter();
        let balances = self.world.accounting.balances.iter();
        self.verified()
            .field("index", self.world.head.events)
            .object("jobs", jobs.filter_map(|(id, job)| Some((id.to_string(), job.result.as_ref()?.digest))))
            .object("balances", balances.map(|(account, amount)| (account.to_string(), signed(*amount))))
            .field("state_digest", self.world.state_digest().digest)
            .end()
    }
}
