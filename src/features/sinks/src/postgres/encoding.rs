//! Databases whose encoding lacks some characters, such as LATIN1.
//!
//! PostgreSQL fails any statement that mentions a key with such a character, even a query or a deletion. So these keys
//! must be known before the batch is written.

use std::collections::BTreeSet;

use kvorum_client::sink::SinkEvent;
use kvorum_types::Result;

use super::connection::{Connection, get};
use crate::key_text;

/// Returns the characters in the keys of the events that the database can't store.
pub async fn missing_characters(
    connection: &Connection,
    events: &[SinkEvent],
) -> Result<BTreeSet<char>> {
    let mut missing = BTreeSet::new();
    // SQL_ASCII stores any bytes.
    if ["UTF8", "SQL_ASCII"].contains(&connection.encoding.as_str()) {
        return Ok(missing);
    }
    let mut used = BTreeSet::new();
    for event in events {
        let key = key_text(&event.change.key);
        used.extend(key.chars().filter(|character| !character.is_ascii()));
    }
    if used.is_empty() || can_store(connection, String::from_iter(&used)).await? {
        return Ok(missing);
    }
    for character in used {
        if !can_store(connection, character.to_string()).await? {
            missing.insert(character);
        }
    }
    Ok(missing)
}

/// The text must also come back unchanged, because some encodings have one code for two characters.
async fn can_store(connection: &Connection, text: String) -> Result<bool> {
    match connection.attempt("SELECT $1", &[&text]).await?.as_deref() {
        Ok([row]) => Ok(get::<String>(row, 0)? == text),
        _ => Ok(false),
    }
}
