//! Tests of the check for reserved names.

use super::*;

#[test]
fn only_reserved_names_are_rejected() {
    let is_valid = |json: &str| parse_json::<serde_json::Value>(json.as_bytes()).is_ok();
    assert!(!is_valid(r#"["\"", {"$serde_json_example" : 1}]"#));
    assert!(!is_valid(r#"{"\u0024serde\u005fjson_example": 1}"#));
    assert!(is_valid(
        r#"{"$ref": "$serde_json_example", "text": "{\"$serde_json_example\": 1}"}"#
    ));
}
