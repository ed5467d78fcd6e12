//! The columns of an exposure file that the model does not read, and whether they could change the losses.

use super::header::Header;
use super::perils::Scope;
use super::table::{Row, is_missing};
use crate::warnings::Warnings;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::FailureCode;

/// Endings of the names of columns that only identify a location, and so can be ignored without a warning.
const LABELS: [&str; 16] = [
    "id",
    "name",
    "number",
    "address",
    "street",
    "city",
    "county",
    "state",
    "country",
    "countrycode",
    "areacode",
    "postalcode",
    "zip",
    "geometry",
    "oedversion",
    "index",
];
/// Parts of the names of columns that hold policy terms.
const TERMS: &str = "attach coinsur condtag cover ded excess franchise isaggregate layer lim partici share waiting";
/// Parts of words that contain one of [`TERMS`] by chance, as in `YearUpgraded`.
const LOOKALIKES: &str = "added attached climat cluded coded corded flooded graded limestone ounded prelim shared tude";
/// Parts of the names of columns that describe a building or its site, as in `RoofCoverAttachment`.
const FEATURES: &str = "deckattach groundcover landcover roofcover soillayer treecover";
/// Names of columns that hold a location's whole value.
const TOTALS: [&str; 3] = ["tiv", "totaltiv", "value"];
/// Names of columns that hold the value of one coverage, apart from those that end in `tiv`.
const COVERAGES: [&str; 3] = ["bivalue", "buildingvalue", "contentsvalue"];

/// What an ignored column holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Content {
    Description,
    Term,
    /// An insured value.
    Value,
}

impl Content {
    /// Guesses what a column holds from its normalized name.
    fn of(name: &str, header: &Header) -> Content {
        let joined = name.replace('_', "");
        // A total is redundant in a file that has the value of each coverage.
        let is_redundant = TOTALS.contains(&joined.as_str()) && header.has("buildingtiv");
        let is_value = joined.ends_with("tiv") || joined == "value" || COVERAGES.contains(&joined.as_str());
        if is_value && !is_redundant {
            return Content::Value;
        }
        let is_feature = FEATURES.split(' ').any(|feature| joined.contains(feature));
        let rest = LOOKALIKES.split(' ').fold(String::from(name), |rest, word| rest.replace(word, "_"));
        let is_term = TERMS.split(' ').any(|term| rest.contains(term));
        if is_term && !is_feature { Content::Term } else { Content::Description }
    }
}

#[derive(Clone, Copy, Debug)]
struct Column {
    at: usize,
    content: Content,
    /// Whether a row has had a value in the column that deserves a warning.
    has_value: bool,
}

/// The columns that the model does not read.
#[derive(Debug)]
pub struct Ignored(Vec<Column>);

/// Returns whether a field is blank or zero.
fn is_void(text: &str) -> bool {
    is_missing(text) || text.bytes().all(|byte| b"0.,".contains(&byte))
}

/// Returns whether a policy term can change the loss of this row. Two terms of Open Exposure Data (OED) depend on
/// another column.
fn can_apply(term: &str, header: &Header, row: &Row<'_>, has_terms: bool) -> bool {
    let field = |name: &str| header.names().iter().position(|column| column == name).map_or("", |at| row.field(at));
    match term {
        "biwaitingperiod" => !is_void(field("bitiv")),
        // The row's terms apply to each of its buildings separately.
        "isaggregate" => has_terms && field("numberofbuildings").parse::<f64>().is_ok_and(|count| count > 1.0),
        _ => true,
    }
}

impl Ignored {
    /// Finds the columns that are neither `used` nor labels.
    pub fn new(header: &Header, used: &[usize]) -> Ignored {
        let is_label = |name: &str| name.is_empty() || LABELS.iter().any(|label| name.ends_with(label));
        let ignored = header.names().iter().enumerate().filter(|(at, name)| !used.contains(at) && !is_label(name));
        Ignored(ignored.map(|(at, name)| Column { at, content: Content::of(name, header), has_value: false }).collect())
    }

    /// Notes the columns in which a row has a value. Blanks, zeros and the terms for other perils do not count.
    /// `has_terms` says whether the model applies any policy terms to the row.
    pub fn add_row(&mut self, header: &Header, row: &Row<'_>, scope: Scope, has_terms: bool) {
        for column in self.0.iter_mut().filter(|column| !column.has_value && !is_void(row.field(column.at))) {
            column.has_value = match column.content {
                Content::Description => true,
                Content::Term => scope == Scope::Terms && can_apply(&header.names()[column.at], header, row, has_terms),
                Content::Value => scope != Scope::Uncovered,
            };
        }
    }

    /// Warns about the columns that have values.
    pub fn report(&self, header: &Header, warnings: &mut Warnings) {
        for (content, code, what) in [
            (Content::Term, FailureCode::IgnoredTerms, "unsupported policy terms, which the losses do not reflect"),
            (Content::Value, FailureCode::IgnoredQuantity, "insured values that the losses do not reflect"),
            (Content::Description, FailureCode::IgnoredColumn, "ignored exposure columns"),
        ] {
            let columns = self.0.iter().filter(|column| column.has_value && column.content == content);
            let columns: Vec<usize> = columns.map(|column| column.at).collect();
            if !columns.is_empty() {
                warnings.add(code, format!("{what}: {}", header.listed(&columns)));
            }
        }
    }
}
