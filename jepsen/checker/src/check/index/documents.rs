//! The tags, names and texts of rows, and the expected results of queries on them. All follow from a row's number.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::TEAMS;

/// The index on a list. Like the next one, it returns keys and numbers, which clients sort by number.
pub const BY_TAG: &str = "by_tag";
/// The partial index that ignores case.
pub const BY_NAME: &str = "by_name";
/// The text index. It returns keys and [`rounded_score`]s, with ties in key order, and then [`TOTAL_HITS`].
pub const BY_WORDS: &str = "by_words";
pub const TOTAL_HITS: &str = "total hits";
pub const TITLE_WEIGHT: f64 = 3.0;

/// The spellings of each person's name.
const NAMES: [[&str; 2]; 3] = [["Ada", "ADA"], ["bob", "Bob"], ["Strauß", "STRAUSS"]];
const WORDS: [&str; 8] = ["red", "blue", "lamp", "desk", "oak", "steel", "old", "new"];

/// The fields of a row besides its team.
pub struct Document {
    pub tags: Vec<usize>,
    pub name: &'static str,
    person: usize,
    pub is_active: bool,
    pub title: &'static str,
    pub body: Vec<&'static str>,
}

impl Document {
    pub fn of(number: i64) -> Self {
        // Fibonacci hashing makes the fields of consecutive numbers differ.
        let mut bits = (number / TEAMS)
            .unsigned_abs()
            .wrapping_mul(0x9e37_79b9_7f4a_7c15)
            >> 24;
        let mut below = |end: u64| {
            let digit = bits % end;
            bits /= end;
            digit as usize
        };
        let person = below(3);
        let tags = below(4);
        let words = below(6);
        Self {
            tags: (0..tags).map(|_| below(4)).collect(),
            name: NAMES[person][below(2)],
            person,
            is_active: below(3) > 0,
            title: WORDS[below(8)],
            body: (0..words).map(|_| WORDS[below(8)]).collect(),
        }
    }

    fn has(&self, tag: usize) -> bool {
        self.tags.contains(&tag)
    }

    /// Returns the weighted number of times that a word occurs.
    fn frequency(&self, word: &str) -> f64 {
        let in_title = if self.title == word {
            TITLE_WEIGHT
        } else {
            0.0
        };
        in_title + self.body.iter().filter(|other| **other == word).count() as f64
    }
}

/// Returns the filter for the `group` of a query, and its meaning.
pub fn filter(index: &str, group: Option<i64>) -> (&'static str, fn(&Document) -> bool) {
    match (index, group) {
        (BY_TAG, Some(1)) => ("tags = 1", |row| row.has(1)),
        (BY_TAG, Some(2)) => ("tags in (0, 2, 3)", |row| {
            row.has(0) || row.has(2) || row.has(3)
        }),
        (BY_TAG, Some(3)) => ("tags = 1 and tags = 2", |row| row.has(1) && row.has(2)),
        (BY_TAG, Some(4)) => ("tags = 0 or not tags = 3", |row| row.has(0) || !row.has(3)),
        (BY_TAG, Some(5)) => ("tags = null or tags > 2", |row| {
            row.tags.is_empty() || row.has(3)
        }),
        (BY_NAME, Some(1)) => (r#"name = "ada""#, |row| row.person == 0),
        (BY_NAME, Some(2)) => (r#"name in ("BOB", "strauss")"#, |row| row.person > 0),
        (BY_NAME, Some(3)) => (r#"name = "aDa" or name prefix "ST""#, |row| row.person != 1),
        (BY_NAME, Some(4)) => (r#"name not in ("Strauss")"#, |row| row.person != 2),
        (BY_WORDS, Some(5)) => ("active = true", |row| row.is_active),
        _ => ("", |_| true),
    }
}

/// Returns the search for the `group` of a query of [`BY_WORDS`].
pub fn search(group: Option<i64>) -> &'static str {
    match group {
        Some(1) => "red lamp",
        Some(2) => "desk -oak",
        Some(3) => "steel old -new",
        _ => "blue",
    }
}

pub fn rounded_score(score: f64) -> i64 {
    (score * 1e6).round() as i64
}

/// Returns the expected results of a query.
pub(super) fn results(
    index: &str,
    group: Option<i64>,
    rows: &BTreeMap<&str, i64>,
) -> Vec<(String, i64)> {
    let all: Vec<Document> = rows.values().copied().map(Document::of).collect();
    let (_, matches) = filter(index, group);
    let mut found = Vec::new();
    for ((key, number), row) in rows.iter().zip(&all).filter(|(_, row)| matches(row)) {
        let result = match index {
            BY_WORDS => bm25(search(group), row, &all).map(rounded_score),
            _ => (index == BY_TAG || row.is_active).then_some(*number),
        };
        found.extend(result.map(|result| ((*key).to_owned(), result)));
    }
    if index == BY_WORDS {
        found.sort_by_key(|(_, score)| Reverse(*score));
        found.push((TOTAL_HITS.to_owned(), found.len() as i64));
    } else {
        found.sort_by_key(|(_, number)| *number);
    }
    found
}

/// Returns the score of a row that matches, with the parameters of SQLite's FTS5.
fn bm25(search: &str, row: &Document, all: &[Document]) -> Option<f64> {
    const K1: f64 = 1.2;
    const B: f64 = 0.75;
    let length = |row: &Document| (1 + row.body.len()) as f64;
    let mean_length = all.iter().map(length).sum::<f64>() / all.len() as f64;
    let saturation = K1 * (1.0 - B + B * length(row) / mean_length);
    let score = |word: &str| {
        if let Some(excluded) = word.strip_prefix('-') {
            return (row.frequency(excluded) == 0.0).then_some(0.0);
        }
        let rows = all
            .iter()
            .filter(|other| other.frequency(word) > 0.0)
            .count() as f64;
        let idf = ((all.len() as f64 - rows + 0.5) / (rows + 0.5))
            .ln()
            .max(1e-6);
        let times = row.frequency(word);
        (times > 0.0).then_some(idf * (times * (K1 + 1.0) / (times + saturation)))
    };
    search.split(' ').map(score).sum()
}
