//! The limits of indexes and their queries.

use kvorum_types::limits::MAX_KEY_BYTES;

/// The maximum number of fields by which an index orders or groups its rows.
pub const MAX_INDEX_FIELDS: usize = 8;
/// The maximum number of covering fields in an index.
pub const MAX_INDEX_COVERING_FIELDS: usize = 16;
/// The maximum length of a field's JSON path in bytes.
pub const MAX_INDEX_PATH_BYTES: usize = 256;
/// The maximum length of an index row's key in bytes, including the index id, the fields and the user key.
/// Rows with a longer key cannot be indexed. The start of a scan can be one byte longer: to continue after a
/// row, a scan starts at the row's key plus a zero byte.
pub const MAX_INDEX_KEY_BYTES: usize = MAX_KEY_BYTES;
/// The maximum size of a row's covering fields in bytes. Queries read larger covering fields from the row.
pub const MAX_INDEX_COVERING_BYTES: usize = 64 * 1024;
/// The maximum size of the value in a lookup in a unique index, as JSON.
pub const MAX_LOOKUP_VALUE_BYTES: usize = 64 * 1024;
/// The maximum size of the uncommitted rows in one request for a lookup, unless it has only one row.
pub const MAX_LOOKUP_ROWS_BYTES: usize = 256 * 1024;
/// The maximum number of elements in a list field of a row. Rows with longer lists cannot be indexed.
pub const MAX_INDEX_LIST_ELEMENTS: usize = 1_000;
/// The maximum length of a query's filter with its parameters, in bytes of text.
pub const MAX_FILTER_BYTES: usize = 256 * 1024;
/// The maximum number of values in a query's filter.
pub const MAX_FILTER_VALUES: usize = 2_000;
/// The maximum number of index rows that a query reads for one group.
pub const MAX_QUERY_GROUP_ROWS: usize = 1_000_000;
/// The maximum number of dead letters that one page of a query examines.
pub const MAX_QUERY_DEAD_LETTERS: usize = 100_000;
/// The maximum length of a search, an order, a field list or the filter of a partial index, in bytes of text.
pub const MAX_QUERY_BYTES: usize = 2 * 1024;
/// The maximum number of conditions in a query.
pub const MAX_QUERY_CONDITIONS: usize = 32;
/// The maximum number of index ranges that a query reads. If the `in (…)` conditions of a query would need
/// more ranges, the query reads fewer but larger ranges, and checks the remaining conditions on each row.
pub const MAX_QUERY_RANGES: usize = MAX_FILTER_VALUES;
/// The default number of results in a page of a query. The maximum is
/// [`MAX_PAGE_ROWS`](kvorum_types::limits::MAX_PAGE_ROWS).
pub const DEFAULT_QUERY_LIMIT: usize = 100;
