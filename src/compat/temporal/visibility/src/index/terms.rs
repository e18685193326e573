//! The terms under which runs are indexed. They are part of the stored format. No term is a prefix of another.
//!
//! A term is a value of an attribute, or a *group*: all runs, the unindexed runs, those with one status, or those of a
//! similar age. The *age* of a run is the distance between the time under which it is listed and its start or execution
//! time, whichever is larger.
//!
//! ```text
//! 00 GROUP                          the totals count the runs of each group
//! 01 HASH-OF-NAME-AND-TYPE VALUE    the terms of an attribute are sorted by value
//! ```

use std::collections::BTreeSet;

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use crate::entries::{Searchable, stored_types};
use crate::filter::words;
use kvorum_temporal_workflow::api::enums::IndexedValueType::{self, Keyword, Text};
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::attributes::{AttributeValue, SYSTEM_ATTRIBUTES};

pub const ALL_RUNS: u8 = 0;
/// The runs whose attributes are not indexed, because they have too many values. Each search by attribute reads them.
pub const UNINDEXED_RUNS: u8 = 1;
const FIRST_STATUS: u8 = 0x10;
const FIRST_AGE: u8 = 0x80;
/// The runs of the first age group have ages of up to this number of bits. Each further group has two more.
const FIRST_AGE_BITS: u32 = 10;

const MAX_RUN_TERMS: usize = 128;
/// The rest of a longer string is replaced with a hash.
const MAX_STRING_BYTES: usize = 64;

pub const ID_FIELDS: [&str; 6] = [
    "WorkflowId",
    "RunId",
    "RootWorkflowId",
    "RootRunId",
    "ParentWorkflowId",
    "ParentRunId",
];
pub const NAME_FIELDS: [&str; 2] = ["WorkflowType", "TaskQueue"];

pub fn group_term(group: u8) -> Bytes {
    vec![0, group].into()
}

pub fn status_group(status: i32) -> u8 {
    FIRST_STATUS + status.clamp(0, 0x3f) as u8
}

/// Returns the age group of a run, from the distances between its listed time and its start and execution times.
///
/// Closed runs are listed by their close time, but queries also filter by the start time. All runs of an age group have
/// started at most [`max_age_ms`] from their listed time. So for each group, a range of start times becomes a slightly
/// wider range of the list. The groups end at about 1 s, 4 s, 16 s and so on.
pub fn age_group((since_start_ms, since_execution_ms): (i64, i64)) -> u8 {
    let age_ms = since_start_ms
        .unsigned_abs()
        .max(since_execution_ms.unsigned_abs());
    let bits = u64::BITS - age_ms.leading_zeros();
    FIRST_AGE + bits.saturating_sub(FIRST_AGE_BITS).div_ceil(2) as u8
}

/// Returns the upper bound of the ages in a group, or `None` if it is not an age group.
pub fn max_age_ms(group: u8) -> Option<u64> {
    let index = group.checked_sub(FIRST_AGE)?;
    let bits = FIRST_AGE_BITS + 2 * u32::from(index);
    Some(2_u64.saturating_pow(bits))
}

pub fn is_indexed(name: &str) -> bool {
    ID_FIELDS.contains(&name)
        || NAME_FIELDS.contains(&name)
        || SYSTEM_ATTRIBUTES.iter().all(|system| system.0 != name)
}

/// Returns the bytes with which all terms of an attribute begin.
///
/// The ids of a run, of its parent and of its root have the same prefix. Most runs are their own root, and most parents
/// are roots. So these ids are often equal, and then need only one term instead of several.
pub fn attribute_prefix(name: &str, value_type: IndexedValueType) -> Vec<u8> {
    let shared = match name {
        "RootWorkflowId" | "ParentWorkflowId" => "WorkflowId",
        "RootRunId" | "ParentRunId" => "RunId",
        _ => name,
    };
    let hash = xxh3_64_with_seed(shared.as_bytes(), value_type as u64);
    [&[1][..], &hash.to_be_bytes()].concat()
}

/// Encodes a value so that a larger value never sorts before it. Different values can have the same encoding.
pub fn sortable(value: &AttributeValue) -> Vec<u8> {
    let number = match value {
        AttributeValue::String(text) => {
            return text
                .bytes()
                .take(MAX_STRING_BYTES)
                .take_while(|byte| *byte != 0)
                .collect();
        }
        AttributeValue::Boolean(value) => return vec![u8::from(*value)],
        AttributeValue::Integer(number) => *number as f64,
        // The addition turns -0 into 0.
        AttributeValue::Float(number) => number + 0.0,
    };

    // Flip the bits so that their order as unsigned numbers is the order of the floats.
    let bits = if number.is_sign_negative() {
        !number.to_bits()
    } else {
        number.to_bits() | (1 << 63)
    };
    bits.to_be_bytes().into()
}

/// Whether only equal values have the same term. Large integers are rounded.
pub fn has_own_term(value: &AttributeValue) -> bool {
    match value {
        AttributeValue::Integer(number) => number.unsigned_abs() < 1 << f64::MANTISSA_DIGITS,
        _ => true,
    }
}

/// Returns the term of a value, or a term for each word of a text.
pub fn value_terms(name: &str, value_type: IndexedValueType, value: &AttributeValue) -> Vec<Bytes> {
    let term = |value: &AttributeValue| {
        let mut term = attribute_prefix(name, value_type);
        let sortable = sortable(value);
        term.extend(&sortable);

        // A string ends with a terminator, and with a hash if it was cut.
        match value {
            AttributeValue::String(text) if text.len() == sortable.len() => term.extend([0, 0]),
            AttributeValue::String(text) => {
                term.extend([0, 1]);
                term.extend(xxh3_128(text.as_bytes()).to_be_bytes());
            }
            _ => {}
        }
        Bytes::from(term)
    };
    match value {
        AttributeValue::String(text) if value_type == Text => words(text)
            .map(|word| term(&AttributeValue::String(word)))
            .collect(),
        _ => vec![term(value)],
    }
}

/// Returns the terms of all attributes of a run, or `None` if there are too many.
pub fn run_terms(run: &WorkflowExecutionInfo) -> Option<BTreeSet<Bytes>> {
    let built_in = ID_FIELDS.into_iter().chain(NAME_FIELDS);
    let mut attributes: Vec<_> = built_in.map(|name| (name, Keyword)).collect();
    let custom = run
        .search_attributes
        .iter()
        .flat_map(|stored| &stored.indexed_fields);
    for (name, payload) in custom {
        attributes.extend(stored_types(payload).map(|value_type| (name.as_str(), value_type)));
    }

    let mut terms = BTreeSet::new();
    for (name, value_type) in attributes {
        for value in run.values(name, value_type) {
            terms.extend(value_terms(name, value_type, &value));
        }
        if terms.len() > MAX_RUN_TERMS {
            return None;
        }
    }
    Some(terms)
}
