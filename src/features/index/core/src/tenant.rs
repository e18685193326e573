//! Finds the user keys to which a query is confined, so that a user with a grant on a prefix can query a shared index.
//!
//! The first fields of the index must be the first parts or elements of the key, and the filter must have one value for each
//! of them. The query then reads only the entries of rows with these values. Different keys can have the same value:
//!
//! ```text
//! key-part:0 = "acme"       acme/…    acme
//! key-element:0 = 7         (7, …)    (7.0, …)
//! ```

use bytes::Bytes;

use super::{Datum, FieldSource, QueryPlan};
use kvorum_types::tuple::{self, Element};
use kvorum_types::{KeyPrefix, KeyRange};

/// Returns a list of key ranges for each leading field that confines the query further. Each list contains the keys of all
/// rows that the query can read.
pub fn tenant_keys(plan: &QueryPlan) -> Vec<Vec<KeyRange>> {
    let spec = plan.definition.spec();
    let mut levels = Vec::new();
    let mut prefixes = vec![spec.prefix.clone()];
    for (depth, (field, value)) in (0..).zip(spec.on.iter().zip(&plan.fixed_values)) {
        // All levels must divide the key in the same way.
        let first = &spec.on[0].source;
        let mut ranges = Vec::new();
        match (&field.source, first, value) {
            _ if field.ignores_case => break,
            (
                FieldSource::KeyPart { part, separator },
                FieldSource::KeyPart {
                    separator: first, ..
                },
                Datum::String(text),
            ) if *part == depth && separator == first => {
                let key = Bytes::from([&prefixes[0][..], text.as_bytes()].concat());
                prefixes = vec![[&key[..], &[*separator]].concat().into()];
                ranges.extend([KeyRange::prefix(prefixes[0].clone()), KeyRange::single(key)]);
            }
            (FieldSource::KeyElement(position), FieldSource::KeyElement(_), _)
                if *position == depth =>
            {
                let elements = elements_with(value);
                let extend = |prefix: &Bytes| {
                    let packed = elements.iter().map(std::slice::from_ref).map(tuple::encode);
                    Vec::from_iter(
                        packed.map(|packed| Bytes::from([&prefix[..], &packed].concat())),
                    )
                };
                prefixes = prefixes.iter().flat_map(extend).collect();
                let keys_of = |bytes: Bytes| {
                    KeyPrefix {
                        bytes,
                        is_tuple: true,
                    }
                    .range()
                };
                ranges.extend(prefixes.iter().cloned().map(keys_of));
            }
            _ => break,
        }
        levels.push(ranges);
    }
    levels
}

/// Returns all elements that an index reads as `value`. There are none for null, which a missing element has too.
fn elements_with(value: &Datum) -> Vec<Element> {
    let mut elements = Vec::new();
    match value {
        Datum::Bool(value) => elements.push(Element::Bool(*value)),
        Datum::String(text) => {
            elements.push(Element::String(text.clone()));
            elements.extend(text.parse().map(Element::Uuid));
        }
        Datum::Number(number) => {
            let text = number.to_string();
            elements.extend(text.parse().map(Element::Int));
            elements.extend(text.parse().map(Element::Float));
            elements.extend(text.parse().map(Element::Double));
            if text == "0" {
                elements.extend([Element::Float(-0.0), Element::Double(-0.0)]);
            }
        }
        _ => {}
    }
    elements
}
