//! Keys that consist of several typed elements, in the tuple encoding of FoundationDB.
//!
//! The type codes are those of its [tuple layer]. Versionstamps and integers outside the range of `i128` are
//! not supported.
//!
//! Packed tuples sort element by element, and numbers sort by their value:
//!
//! ```text
//! ("a", -1)       02 61 00  13 fe
//! ("a", 9)        02 61 00  15 09
//! ("a", 9, true)  02 61 00  15 09  27
//! ("a", 256)      02 61 00  16 01 00
//! ```
//!
//! [`pack`] and [`unpack`] work with Rust's types. [`encode`] and [`decode`] work with [`Element`]s, for tuples whose
//! types are only known at run time. [`display`] and [`parse`] convert keys to and from the text on the left.
//!
//! [tuple layer]: https://github.com/apple/foundationdb/blob/HEAD/design/tuple.md

mod element;
pub(crate) mod escape;
mod text;
mod typed;

pub use element::{Element, MAX_DEPTH, decode, encode, range, strip_prefix};
pub use text::{display, parse};
pub use typed::{AsKey, PrefixOf, TupleKey, pack, unpack};
pub use uuid::Uuid;

#[cfg(test)]
mod tests;
