//! The boundaries for `--shards N` without sample keys.
//!
//! Tuples that begin with a string sort before all text keys, so each of the two ranges is divided into N parts. The last
//! tuples share a shard with the first text keys. For `--shards 4`:
//!
//! ```text
//! tuples   .. ("gn") .. ("na") .. ("tn") ..
//! text                                   .. 90 .. i0 .. r0 ..
//! ```

use bytes::Bytes;
use itertools::Itertools;

use kvorum_types::tuple::{self, Element};
use kvorum_types::{Error, Result};

/// The first element of a tuple is usually a name.
const TUPLE_ALPHABET: &str = "abcdefghijklmnopqrstuvwxyz";
const TEXT_ALPHABET: &str = "0123456789abcdefghijklmnopqrstuvwxyz";
const MAX_TUPLE_SHARDS: usize = TUPLE_ALPHABET.len().pow(2);
const MAX_TEXT_SHARDS: usize = TEXT_ALPHABET.len().pow(2);

/// Returns the sorted split keys that spread both tuples and text keys over `shards` shards.
///
/// # Errors
/// `Invalid` if two characters can't distinguish this many shards.
pub fn for_tuples_and_text(shards: usize) -> Result<Vec<Bytes>> {
    if shards > MAX_TEXT_SHARDS {
        return Err(Error::invalid(format!(
            "--shards is {shards}, but the limit without sample keys is {MAX_TEXT_SHARDS}: add --sample-keys"
        )));
    }
    let tuples = even_boundaries(TUPLE_ALPHABET, shards.min(MAX_TUPLE_SHARDS))
        .map(|name| tuple::encode(&[Element::String(name)]));
    let texts = even_boundaries(TEXT_ALPHABET, shards).map(Bytes::from);
    Ok(tuples.chain(texts).collect())
}

/// Returns the boundaries that divide all pairs of the alphabet's characters into `parts` equal parts.
fn even_boundaries(alphabet: &str, parts: usize) -> impl Iterator<Item = String> {
    let pairs = alphabet.chars().cartesian_product(alphabet.chars());
    let pairs: Vec<String> = pairs.map(|(a, b)| format!("{a}{b}")).collect();
    (1..parts).map(move |part| pairs[part * pairs.len() / parts].clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_command::output;
    use kvorum_types::limits::MAX_SHARDS;

    #[test]
    fn tuples_and_text_keys_are_both_divided() {
        let keys = for_tuples_and_text(4).expect("valid");
        let shown = keys.iter().map(|key| output::key(key, false)).join(" ");
        assert_eq!(shown, r#"("gn") ("na") ("tn") 90 i0 r0"#);
        assert!(for_tuples_and_text(1).expect("valid").is_empty());
    }

    #[test]
    fn the_keys_are_sorted_and_unique_up_to_the_limit() {
        for shards in [2, MAX_TUPLE_SHARDS + 1, MAX_TEXT_SHARDS] {
            let keys = for_tuples_and_text(shards).expect("valid");
            assert!(keys.is_sorted_by(|a, b| a < b) && keys.len() < MAX_SHARDS);
        }
        assert!(for_tuples_and_text(MAX_TEXT_SHARDS + 1).is_err());
    }
}
