//! Full-text indexes.
//!
//! This is a positional *inverted index* with logarithmic merging; see [Introduction to Information Retrieval] (Manning,
//! Raghavan and Schütze, 2008). As in Lucene, it consists of immutable *segments*. Unlike there, segments are stored in
//! ordinary rows, and change in the projector's transactions. So all replicas have the same segments at each timestamp.
//!
//! ```text
//! item/7 = {"name": "Red desk lamp", "price": 30}
//!
//! entry       item/7         price 30, document id 502
//! manifest                   segment 3 starts at id 0, segment 4 at id 500
//! segment 4   terms          "desk": offset 2, position 1; "lamp": offset 2, position 2; …
//!             documents      offset 2: item/7, price 30
//!             lengths        offset 2: 3 words
//!             deletions      offset 0
//! ```
//!
//! A *document* is one state of a user row, and its *offset* is its id minus the first id of its segment. Each batch
//! writes one new segment, records the replaced documents as deleted, and merges adjacent segments. A search reads the
//! *postings* of its words (their documents and positions) in each segment, and ranks the matches by BM25.
//!
//! [Introduction to Information Retrieval]: https://nlp.stanford.edu/IR-book/

mod encoding;
mod gap_words;
mod highlight;
mod manifest;
mod matching;
mod plan;
mod ranking;
mod search;
mod segment;
mod update;
mod verify;
mod words;

pub(crate) use gap_words::{GapWords, add_texts};
pub use manifest::{manifest_key, text_format_mismatch};
pub(crate) use plan::SearchPlan;
pub use ranking::Ranking;
pub use search::{SearchHit, SearchReader};
pub(crate) use update::{TextChanges, TextDocument};
pub use verify::normalise_dump;
pub use words::text_format;
pub(crate) use words::{Analyser, MAX_TEXT_BYTES};

/// Index rows by their internal keys.
type StoredRows = std::collections::BTreeMap<bytes::Bytes, bytes::Bytes>;
