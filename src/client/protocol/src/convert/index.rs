//! Conversions of index definitions from and to protobuf messages.

use crate::v1;
use kvorum_definitions::index::{Field, IndexDefinition, Language, ParsedIndexSpec};
use kvorum_types::{KeyPrefix, KeyRange, Result};

/// Converts and validates an index definition.
///
/// # Errors
///
/// `Invalid` with the reason and the allowed values.
pub fn index_spec_from_proto(spec: v1::IndexSpec) -> Result<ParsedIndexSpec> {
    let fields = |texts: Vec<String>| {
        texts
            .iter()
            .map(|text| text.parse::<Field>())
            .collect::<Result<_>>()
    };
    let spec = ParsedIndexSpec {
        name: spec.name,
        prefix: spec.prefix,
        prefix_is_tuple: spec.prefix_is_tuple,
        kind: spec.kind.parse()?,
        on: fields(spec.on)?,
        measure: parse_if_set(&spec.measure)?,
        covering: fields(spec.covering)?,
        stemming: parse_if_set(&spec.stemming)?,
        filter: spec.filter,
        missing: parse_if_set(&spec.missing)?.unwrap_or_default(),
        on_error: parse_if_set(&spec.on_error)?.unwrap_or_default(),
    };

    // `IndexDefinition::new` validates the definition. The two zeros are placeholders for the id and the
    // version.
    Ok(IndexDefinition::new(0, 0, spec)?.spec().clone())
}

/// Returns the user keys that an index covers.
pub fn indexed_keys(spec: &v1::IndexSpec) -> KeyRange {
    KeyPrefix {
        bytes: spec.prefix.clone(),
        is_tuple: spec.prefix_is_tuple,
    }
    .range()
}

fn parse_if_set<T: std::str::FromStr>(text: &str) -> Result<Option<T>, T::Err> {
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some)
}

/// Returns whether a requested definition equals that of an existing index. The field `on_error` is compared
/// only if the request specifies it.
///
/// # Errors
///
/// The same as for [`index_spec_from_proto`].
pub fn is_same_index(requested: &v1::IndexSpec, existing: &ParsedIndexSpec) -> Result<bool> {
    let mut requested = requested.clone();
    if requested.on_error.is_empty() {
        existing.on_error.name().clone_into(&mut requested.on_error);
    }
    Ok(index_spec_from_proto(requested)? == *existing)
}

pub fn index_spec_to_proto(spec: &ParsedIndexSpec) -> v1::IndexSpec {
    let texts = |fields: &[Field]| fields.iter().map(Field::to_string).collect();
    v1::IndexSpec {
        name: spec.name.clone(),
        prefix: spec.prefix.clone(),
        prefix_is_tuple: spec.prefix_is_tuple,
        kind: spec.kind.name().to_owned(),
        on: texts(&spec.on),
        measure: spec
            .measure
            .as_ref()
            .map(Field::to_string)
            .unwrap_or_default(),
        covering: texts(&spec.covering),
        stemming: spec.stemming.map_or("", Language::name).to_owned(),
        filter: spec.filter.clone(),
        missing: spec.missing.name().to_owned(),
        on_error: spec.on_error.name().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::ErrorKind;

    #[test]
    fn definitions_round_trip_and_invalid_ones_are_rejected() {
        let sent = v1::IndexSpec {
            name: "by_team".into(),
            prefix: "user/".into(),
            kind: "min".into(),
            on: vec!["$.team".into(), "key-part:1(-) desc".into()],
            measure: "score=$.result.score:number".into(),
            covering: vec!["$['e mail']".replace("$['e mail']", "mail=$['e mail']")],
            prefix_is_tuple: false,
            stemming: String::new(),
            filter: "not(gone=true or $.a.b<1)".into(),
            missing: String::new(),
            on_error: "dead-letter".into(),
        };
        let spec = index_spec_from_proto(sent.clone()).expect("right");
        let again = index_spec_to_proto(&spec);
        assert_eq!(index_spec_from_proto(again.clone()), Ok(spec));
        assert_eq!(
            (&*again.missing, &*again.on_error, again.on.len()),
            ("null", "dead-letter", 2)
        );
        for wrong in [
            v1::IndexSpec {
                kind: "hash".into(),
                ..sent.clone()
            },
            v1::IndexSpec {
                stemming: "english".into(),
                ..sent.clone()
            },
            v1::IndexSpec {
                on: vec![],
                ..sent.clone()
            },
            v1::IndexSpec {
                measure: String::new(),
                ..sent.clone()
            },
            v1::IndexSpec {
                on_error: "ignore".into(),
                ..sent.clone()
            },
            v1::IndexSpec {
                name: "A b".into(),
                ..sent
            },
        ] {
            assert_eq!(
                index_spec_from_proto(wrong).expect_err("wrong").kind,
                ErrorKind::Invalid
            );
        }
    }
}
