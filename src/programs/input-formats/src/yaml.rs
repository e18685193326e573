//! Parses saga definitions in YAML or JSON. YAML is a superset of JSON, so one parser reads both.

use crate::text::{invisible, remark};
use kvorum_definitions::saga::{Definition, SagaSpec};
use kvorum_types::Error;

pub fn parse(text: &str) -> Result<Definition, Error> {
    let spec = serde_saphyr::from_str::<SagaSpec>(text).map_err(|error| {
        let error = error.without_snippet();
        let mut reason = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);
        let index = error.location().and_then(|at| at.line().checked_sub(1));
        if let Some(line) = index.and_then(|index| text.lines().nth(index as usize)) {
            let line = format!("{:.100}", line.trim_ascii());
            reason += &format!(", in `{line}`{}", remark(&line));
        }
        // YAML reads such a line as text, and so blames an earlier one.
        let is_misaligned = |line: &str| {
            let text = line.trim_start_matches(' ');
            text.starts_with(|first| invisible(first).is_some())
        };
        if let Some((line, number)) = text.lines().zip(1..).find(|(line, _)| is_misaligned(line)) {
            let remark = remark(line);
            reason += &format!("; line {number} is not indented with plain spaces{remark}");
        }
        if let serde_saphyr::Error::InvalidScalar { ty, .. } = error
            && matches!(*ty, "u32" | "u64")
        {
            reason += ": write a whole number without quotes or a unit";
        }
        Error::invalid(format!(
            "invalid definition: {reason}; see docs/guides/sagas.md for the format"
        ))
    })?;
    spec.check()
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
            (
                "name: x\nversion: 1\nsteps:\n\u{a0}\u{a0}- name: a\n",
                "line 4 is not indented",
            ),
            ("{", ""),
        ] {
            let error = parse(invalid).expect_err(invalid);
            assert!(error.message.contains(message), "{error}");
        }
    }

    #[test]
    fn names_need_no_quotes_and_errors_name_their_line() {
        let saga = |step: &str| {
            parse(&format!(
                "name: x\nversion: 1\nsteps:\n  - name: a\n    {step}\n"
            ))
        };
        for name in ["yes", "off", "404", "1e3"] {
            let quoted = saga(&format!("signal: \"{name}\"")).expect(name);
            assert_eq!(saga(&format!("signal: {name}")).expect(name), quoted);
        }
        for (step, cause) in [
            ("retry:\n      max_attempts: many", "`max_attempts: many`"),
            ("sleep_ms: \"3\"", "without quotes"),
            ("txn: a\n    pivot: maybe", "line 6"),
            ("txn:\u{a0}a\n    pivot: true", "no-break space"),
        ] {
            let error = saga(step).expect_err(step);
            assert!(error.message.contains(cause), "{error}");
        }
    }
}
