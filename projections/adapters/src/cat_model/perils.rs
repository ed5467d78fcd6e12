//! The peril codes of Open Exposure Data (OED), up to version 5.

use super::header::Header;
use super::table::{Row, fault, is_missing};
use alloc::format;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_spec::faults::excerpt;

/// The codes that include tropical cyclone wind.
const WIND: [&str; 4] = ["WTC", "WW1", "WW2", "AA1"];
const OTHERS: [&str; 43] = [
    "BB1", "BBF", "BFR", "BSK", "CC1", "CPD", "CSB", "GG1", "MM1", "MNT", "MTR", "OO1", "ORF", "OSF", "PNF", "PP1",
    "QEQ", "QFF", "QLF", "QLS", "QQ1", "QSL", "QTS", "SBU", "SSD", "VV1", "VVA", "VVE", "VVL", "WEC", "WSS", "XCH",
    "XHL", "XLT", "XSL", "XTD", "XX1", "XZ1", "ZFZ", "ZIC", "ZSN", "ZST", "ZZ1",
];

/// Whether a row of an exposure file insures its location against tropical cyclone wind. The variants sort from the
/// most relevant to the least, so that the best of a location's rows can be kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Scope {
    /// The location is insured against wind, and the row's policy terms apply to wind.
    Terms,
    /// The location is insured against wind, but the row's policy terms are for other perils.
    Covered,
    Uncovered,
}

impl Scope {
    /// Reads a row, given the columns `LocPerilsCovered` and `LocPeril`. A column that is absent or empty counts as
    /// including all perils.
    ///
    /// # Errors
    /// Fails with `unknown_peril`, because a guess would drop or invent a location or its terms.
    pub fn read(header: &Header, row: &Row<'_>, columns: [Option<usize>; 2]) -> Result<Scope, Fault> {
        let [is_covered, has_terms] =
            columns.map(|column| column.map_or(Ok(true), |column| includes_wind(header, row, column)));
        Ok(match (is_covered?, has_terms?) {
            (true, true) => Scope::Terms,
            (true, false) => Scope::Covered,
            (false, _) => Scope::Uncovered,
        })
    }
}

/// Returns whether the OED peril codes in a field include tropical cyclone wind. A missing field includes every peril.
fn includes_wind(header: &Header, row: &Row<'_>, at: usize) -> Result<bool, Fault> {
    if is_missing(row.field(at)) {
        return Ok(true);
    }
    let is_in = |known: &[&str], code: &str| known.iter().any(|known| code.eq_ignore_ascii_case(known));
    let mut codes = row.field(at).split([';', ',', ' ']).filter(|code| !code.is_empty());
    if let Some(code) = codes.clone().find(|code| !is_in(&WIND, code) && !is_in(&OTHERS, code)) {
        let column = header.given(at);
        let code = excerpt(code);
        let wind = WIND.join(", ");
        let detail = format!(
            "`{column}` has `{code}`, which is not an OED peril code; those that include tropical cyclone wind are {wind}"
        );
        return Err(fault(row.line, FailureCode::UnknownPeril, &detail));
    }
    Ok(codes.any(|code| is_in(&WIND, code)))
}
