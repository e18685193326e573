//! Conversions of task failures.

use crate::v1;
use kvorum_definitions::saga::Failure;

/// The maximum size of [`Failure::message`] in bytes. The failures of all tasks of a saga are stored in one
/// row, which has a limited size.
const MESSAGE_BYTES: usize = 1_024;
/// The maximum size of [`Failure::kind`] in bytes.
const KIND_BYTES: usize = 64;

fn truncate(mut text: String, max_bytes: usize) -> String {
    let end = text.floor_char_boundary(max_bytes);
    text.truncate(end);
    text
}

/// Converts a failure, and truncates its texts to their maximum sizes.
pub fn failure_from_proto(failure: v1::SagaFailure) -> Failure {
    Failure {
        message: truncate(failure.message, MESSAGE_BYTES),
        kind: truncate(failure.kind, KIND_BYTES),
        is_final: failure.is_final,
        did_nothing: failure.did_nothing,
    }
}

/// Converts a failure and truncates its texts, so that they fit into a gRPC message.
pub fn failure_to_proto(failure: Failure) -> v1::SagaFailure {
    let Failure {
        message,
        kind,
        is_final,
        did_nothing,
    } = failure;
    v1::SagaFailure {
        message: truncate(message, MESSAGE_BYTES),
        kind: truncate(kind, KIND_BYTES),
        is_final,
        did_nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::truncate;

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        for (text, bytes, wanted) in [
            ("", 3, ""),
            ("abc", 3, "abc"),
            ("abcd", 3, "abc"),
            ("aéé", 4, "aé"),
            ("漢", 2, ""),
        ] {
            assert_eq!(truncate(text.to_owned(), bytes), wanted);
        }
    }
}
