//! Lets a *tenant*, a user who may read only some of an index's rows, query these rows.
//!
//! The filter must [confine the query](kvorum_index_core::tenant_keys) to keys that the tenant may read. Some other keys can
//! have the same field values. They are the *aliases*, and the query is denied if one of them exists.

use crate::query::query_text;
use kvorum_access::AccessLevel::Read;
use kvorum_client::{Client, ScanOptions};
use kvorum_index_core::{IndexDefinition, Query, plan, tenant_keys};
use kvorum_permissions::RequestAuthorizer;
use kvorum_protocol::{convert, v1};
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp};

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

/// Removes what a page says about other rows. Fails with `Denied` if an alias can have changed its results.
pub async fn restrict(
    client: &Client,
    scope: v1::TenantScope,
    page: &mut v1::IndexPage,
) -> Result<()> {
    for alias in scope.aliases {
        let first_row = ScanOptions::within(KeyRange::new(alias.start.clone(), alias.end))
            .at(Timestamp(page.watermark))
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

    page.dead_letters = 0;
    page.first_dead_letter = None;
    if !page.halted.is_empty() {
        page.halted = "halted at a row that can't be indexed".into();
    }
    Ok(())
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
