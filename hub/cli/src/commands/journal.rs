//! Converts an NDJSON export of the log into an [hledger](https://hledger.org) journal.

use forge_api::event::LogEntry;
use forge_api::text::signed_credits;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of declared accounts that are remembered. Each job has one, and declaring one again is harmless.
const DECLARED_MAX: usize = 65_536;

/// A streaming converter. Each event that moves credits becomes one transaction.
#[derive(Debug, Default)]
pub struct Journal {
    /// An incomplete line, carried over to the next chunk.
    rest: Vec<u8>,
    /// The postings of the opening balances, until the first event supplies their date.
    opening: String,
    /// The accounts that have recently been declared in the journal. `hledger --strict` requires a declaration for each
    /// account.
    declared: BTreeSet<String>,
}

impl Journal {
    /// Starts a journal whose first transaction brings these balances forward, in micro-credits, if any is not zero.
    pub fn opening_with(balances: &BTreeMap<String, i128>) -> Journal {
        let balances = balances.iter().filter(|(_, balance)| **balance != 0);
        let opening = balances.map(|(account, balance)| posting(account, &signed_credits(*balance))).collect();
        Journal { opening, ..Journal::default() }
    }

    /// Returns the transactions for all lines that `chunk` completes.
    pub fn convert(&mut self, chunk: &[u8]) -> Vec<u8> {
        self.rest.extend_from_slice(chunk);
        let Some(last_newline) = self.rest.iter().rposition(|byte| *byte == b'\n') else { return Vec::new() };
        let incomplete_line = self.rest.split_off(last_newline + 1);
        let lines = std::mem::replace(&mut self.rest, incomplete_line);
        let events =
            lines.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<LogEntry>(line).ok());
        let mut text = String::new();
        for event in events {
            // Opening balances are written once, before the first event and with its date.
            if !self.opening.is_empty() {
                let date = event.at.split('T').next().unwrap_or_default();
                text += &format!("{date} * opening balances\n{}\n", std::mem::take(&mut self.opening));
            }
            text.extend(transaction(&event));
        }
        (self.declarations(&text) + &text).into_bytes()
    }

    /// Declares the commodity and the accounts that these transactions are the first to use.
    fn declarations(&mut self, transactions: &str) -> String {
        let mut text = String::new();
        // An indented line is either a posting, which starts with its account, or a comment, which starts with `;`.
        let first_words = transactions.lines().filter_map(|line| line.strip_prefix("    ")?.split(' ').next());
        for account in first_words.filter(|word| *word != ";") {
            // The condition is true for an empty set, so the commodity is declared before the first account. It is also
            // true for a full set, which is cleared to bound memory, after which everything is declared again.
            if self.declared.len().is_multiple_of(DECLARED_MAX) {
                self.declared.clear();
                text += "commodity 1.000000 credits\n";
            }
            if self.declared.insert(account.into()) {
                text += &format!("account {account}\n");
            }
        }
        text
    }
}

fn posting(account: &str, amount: &str) -> String {
    format!("    {account:<32}{amount:>24} credits\n")
}

/// Formats an event as a transaction, or returns `None` if it moves no credits.
///
/// Fields are read by name, so that no transaction is left out because a newer hub wrote its event.
fn transaction(event: &LogEntry) -> Option<String> {
    let entries = event.data["entries"].as_array().filter(|entries| !entries.is_empty())?;
    let (date, time) = event.at.split_once('T')?;
    let subject = event.subject.as_deref().unwrap_or_default();
    let mut lines = format!("{date} * ({}) {} | {subject}  ; time:{time}\n", event.index, event.r#type);
    for tag in ["payout", "reference"] {
        if let Some(value) = event.data[tag].as_str().filter(|value| !value.is_empty()) {
            lines.push_str(&format!("    ; {tag}: {value}\n"));
        }
    }
    for entry in entries {
        lines.push_str(&posting(entry["account"].as_str()?, entry["amount"].as_str()?));
    }
    lines.push('\n');
    Some(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn events_that_move_credits_become_transactions() {
        let line = |index: u64, kind: &str, data: Value| {
            let entry = json!({"index": index, "batch": 1, "at": "2026-12-20T09:00:01.000Z", "rules_version": 1,
                "type": kind, "derived": true, "subject": "j7", "data": data});
            format!("{entry}\n")
        };
        let held = json!({"transfer": "t9", "job": "j7", "amount": "2.500000", "entries": [
            {"account": "project:p4:available", "amount": "-2.500000"},
            {"account": "job:j7:escrow", "amount": "2.500000"},
        ]});
        let export = line(7, "job.submitted", json!({})) + &line(9, "credit.reserved", held);
        let mut journal = Journal::default();
        let written: Vec<u8> = export.as_bytes().chunks(50).flat_map(|chunk| journal.convert(chunk)).collect();
        let declared = "commodity 1.000000 credits\naccount project:p4:available\naccount job:j7:escrow\n";
        let expected = "2026-12-20 * (9) credit.reserved | j7  ; time:09:00:01.000Z\n    project:p4:available                           \
            -2.500000 credits\n    job:j7:escrow                                   2.500000 credits\n\n";
        assert_eq!(String::from_utf8_lossy(&written), format!("{declared}{expected}"));

        let paid = json!({"payout": "t11", "amount": "1.000000", "reference": "bank 4711", "entries": [
            {"account": "provider:v8:payable", "amount": "-1.000000"},
            {"account": "equity:issued", "amount": "1.000000"},
        ]});
        let written = journal.convert(line(12, "payout.confirmed", paid).as_bytes());
        let written = String::from_utf8_lossy(&written);
        assert!(written.contains("\n    ; payout: t11\n    ; reference: bank 4711\n    provider:v8"), "{written}");
    }
}
