//! Parses saga definitions in YAML or JSON. YAML is a superset of JSON, so one parser reads both.

use kvorum_definitions::saga::limits;
use kvorum_definitions::saga::{Definition, SagaSpec};
use kvorum_types::Error;
use serde_json::Value;

pub fn parse(text: &str) -> Result<Definition, Error> {
    if text.len() > limits::MAX_SAGA_DEFINITION_BYTES {
        return Err(Error::invalid(format!(
            "the definition has more than {} bytes: move some of its steps to child sagas",
            limits::MAX_SAGA_DEFINITION_BYTES
        )));
    }
    match serde_saphyr::from_str::<SagaSpec>(text) {
        Ok(document) => document.check(),
        Err(error) => {
            // Missing quotes are a likely cause, and get their own message.
            if let Ok(value) = serde_saphyr::from_str::<Value>(text)
                && let Some(message) = needs_quotes("", false, &value)
            {
                return Err(Error::invalid(message));
            }
            Err(Error::invalid(format!(
                "invalid definition: {}; see docs/guides/sagas.md for the format",
                error.without_snippet()
            )))
        }
    }
}

/// Fields whose values are strings.
const STRING_FIELDS: [&str; 7] = [
    "name",
    "queue",
    "activity",
    "txn",
    "signal",
    "saga",
    "final_kinds",
];

/// Finds a string that needs quotes, because YAML parses it as a boolean or a number. Returns a message that
/// explains how to write it.
fn needs_quotes(path: &str, must_be_string: bool, value: &Value) -> Option<String> {
    let kind = match value {
        Value::Bool(_) if must_be_string => "a boolean",
        Value::Number(_) if must_be_string => "a number",
        Value::Array(elements) => {
            return elements.iter().enumerate().find_map(|(index, element)| {
                needs_quotes(&format!("{path}[{index}]"), must_be_string, element)
            });
        }
        Value::Object(members) => {
            return members.iter().find_map(|(name, value)| {
                let path = if path.is_empty() {
                    name.clone()
                } else {
                    format!("{path}.{name}")
                };
                needs_quotes(&path, STRING_FIELDS.contains(&name.as_str()), value)
            });
        }
        _ => return None,
    };
    Some(format!(
        "{path} must be a string, but YAML reads it as {kind} ({value}): write it in quotes, such as \
         \"yes\" or \"5\". Without quotes, yes, no, on, off, true and false are booleans"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_and_json_are_equivalent() {
        let yaml = "
name: trip
version: 1
steps:
  - name: flight
    activity: book-flight
    compensation: { activity: cancel-flight }
    retry: { max_attempts: 3 }
  - parallel:
      - { name: hotel, activity: book-hotel }
      - { name: car, txn: book-car }
  - { name: payment, activity: pay, pivot: true }
";
        let from_yaml = parse(yaml).expect("YAML");
        let from_json = parse(&from_yaml.to_json()).expect("JSON");
        assert_eq!(from_yaml, from_json);
        assert_eq!(from_yaml.steps().len(), 4);
        for (invalid, message) in [
            (
                "name: x\nversion: 1\nsteps:\n  - {name: a, activty: b}\n",
                "activty",
            ),
            ("name: x\nversion: 0\nsteps: []\n", "version 0"),
            ("{", ""),
        ] {
            let error = parse(invalid).expect_err(invalid);
            assert!(error.message.contains(message), "{error}");
        }
    }

    #[test]
    fn strings_that_yaml_reads_as_other_types_need_quotes() {
        let saga = |step: &str| {
            format!("name: x\nversion: 1\nsteps:\n  - {{name: first, activity: a}}\n  - {step}\n")
        };
        for (step, message) in [
            (
                "{name: b, signal: yes}",
                "steps[1].signal must be a string, but YAML reads it as a boolean (true)",
            ),
            ("{name: b, signal: on}", "steps[1].signal"),
            ("{name: off, activity: a}", "steps[1].name"),
            (
                "{name: 5, activity: a}",
                "steps[1].name must be a string, but YAML reads it as a number (5)",
            ),
            ("{name: b, txn: 1.5}", "steps[1].txn"),
            ("{name: b, child: {saga: 7}}", "steps[1].child.saga"),
            (
                "{parallel: [{name: b, activity: no}]}",
                "steps[1].parallel[0].activity",
            ),
            (
                "{name: b, activity: a, retry: {final_kinds: [a, 404]}}",
                "steps[1].retry.final_kinds[1]",
            ),
        ] {
            let error = parse(&saga(step)).expect_err(step);
            assert!(
                error.message.contains(message) && error.message.contains("in quotes"),
                "{step}: {error}"
            );
        }
        for valid in [
            "{name: b, signal: \"yes\"}",
            "{name: '5', activity: a}",
            "{name: b, activity: a, pivot: true}",
        ] {
            parse(&saga(valid)).expect(valid);
        }
    }
}
