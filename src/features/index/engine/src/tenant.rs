//! Lets a *tenant*, a user who may read only some of an index's rows, query these rows.
//!
//! The filter must [confine the query](kvorum_index_core::tenant_keys) to keys that the tenant may read. Some other keys can
//! have the same field values. They are the *aliases*, and the query is denied if one of them exists.

use crate::query::query_text;
use kvorum_access::AccessLevel::Read;
use kvorum_client::{Client, ScanOptions};
use kvorum_index_core::{IndexCheckpoint, IndexDefinition, Query, plan, tenant_keys};
use kvorum_permissions::RequestAuthorizer;
use kvorum_protocol::{convert, v1};
use kvorum_types::{Error, ErrorKind, KeyRange, Result};

/// Checks that a query can read only the user's rows and their aliases, and returns the aliases.
pub fn confine(
    check: RequestAuthorizer<'_>,
    definition: &IndexDefinition,
    query: &v1::IndexQuery,
) -> Result<v1::TenantScope> {
    let plan = plan(definition, &Query::parse(&query_text(query))?)?;
    let is_readable = |range: &KeyRange| check.user.permissions.allows_range(Read, range);
    let mut levels = tenant_keys(&plan).into_iter();
    let Some(mut ranges) = levels.find(|ranges| ranges.iter().any(is_readable)) else {
        return Err(Error::denied(format!(
            "user {} has no read permission for all keys of index {}. Nothing was done: add a filter that selects the \
             user's prefix, with one value for each of the index's first fields. These must be key-part:0, key-part:1 and \
             so on, or key-element:0, key-element:1 and so on",
            check.user.name,
            definition.name()
        )));
    };
    ranges.retain(|range| !is_readable(range));
    Ok(v1::TenantScope {
        aliases: ranges.into_iter().map(convert::range_to_proto).collect(),
    })
}

/// Fails with `Denied` if the index rows that were stored with `checkpoint` can contain an alias.
///
/// These rows reflect the user rows at the checkpoint's watermark, whichever read timestamp the caller has chosen. The
/// watermark of the page would not do, because a request or a page token can raise it.
pub async fn check_aliases(
    client: &Client,
    aliases: &[v1::KeyRange],
    checkpoint: &IndexCheckpoint,
) -> Result<()> {
    for alias in aliases {
        let first_row = ScanOptions::within(KeyRange::new(alias.start.clone(), alias.end.clone()))
            .at(checkpoint.watermark)
            .with_expired()
            .keys_only()
            .limit_rows(1);
        if client.scan(first_row).next().await.transpose()?.is_some() {
            return Err(Error::denied(format!(
                "the filter also selects rows at the key {}, for which this user has no read permission: an \
                 administrator can grant it, or move these rows",
                convert::printable(&alias.start)
            )));
        }
    }
    Ok(())
}

/// Removes what a page says about other rows.
pub fn restrict(page: &mut v1::IndexPage) {
    page.dead_letters = 0;
    page.first_dead_letter = None;
    if !page.halted.is_empty() {
        page.halted = "halted at a row that can't be indexed".into();
    }
}

/// Removes the projector's last failure, which can name another tenant's row, from the error of a wait for the index.
pub fn without_failure(error: Error) -> Error {
    if error.kind != ErrorKind::Unavailable {
        return without_rows(error);
    }
    Error {
        message: "the index has not caught up with the writes: use a longer deadline, allow stale results, or ask an \
                  administrator to run `kvorum index status`"
            .into(),
        ..error
    }
}

/// Replaces an error that can name another tenant's row: that of a halted index, or of a row that can't be indexed.
pub fn without_rows(error: Error) -> Error {
    if error.kind != ErrorKind::Invalid {
        return error;
    }
    Error::invalid(
        "the result could be incomplete, because a row can't be indexed: ask an administrator to run `kvorum index \
         status`, or allow incomplete results",
    )
}
