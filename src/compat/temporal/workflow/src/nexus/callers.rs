//! The lists of namespaces that may call endpoints. They are in the data of the endpoints' target namespace:
//!
//! ```text
//! kvorum.nexus_callers           = shop,billing    for endpoints without their own list
//! kvorum.nexus_callers.greetings = *               for the endpoint "greetings"
//! ```
//!
//! Without a list, a cluster with users allows only the target namespace.

use std::collections::BTreeMap;

use super::endpoint::is_valid_name;
use crate::error::ApiResult;

const CALLERS_KEY: &str = "kvorum.nexus_callers";

fn names(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim)
}

/// Returns the key of the list that keeps the namespace `caller` from calling an endpoint, or `None` if it may call it.
///
/// `data` belongs to the target namespace. If it has no list, `is_allowed_by_default` decides. Temporal's API can't remove a key,
/// so an empty list counts as missing.
pub fn refusing_list<'d>(
    data: &'d BTreeMap<String, String>,
    endpoint: &str,
    caller: &str,
    is_allowed_by_default: bool,
) -> Option<&'d str> {
    let find = |key: &str| data.get_key_value(key).filter(|(_, list)| !list.is_empty());
    // The endpoint's own list takes precedence over the general one.
    let Some((key, list)) =
        find(&format!("{CALLERS_KEY}.{endpoint}")).or_else(|| find(CALLERS_KEY))
    else {
        return (!is_allowed_by_default).then_some(CALLERS_KEY);
    };
    let is_allowed = names(list).any(|name| name == "*" || name == caller);
    if is_allowed { None } else { Some(key.as_str()) }
}

/// Checks the lists in a namespace's data. A misspelled key is an error, because its list would have no effect.
pub fn check_caller_lists(data: &BTreeMap<String, String>) -> ApiResult<()> {
    for (key, list) in data
        .iter()
        .filter(|(key, list)| key.starts_with("kvorum.nexus") && !list.is_empty())
    {
        let endpoint = key
            .strip_prefix(CALLERS_KEY)
            .and_then(|rest| rest.strip_prefix('.'));
        require!(
            key == CALLERS_KEY || endpoint.is_some_and(is_valid_name),
            "unknown setting {key:.300}; expected {CALLERS_KEY} or {CALLERS_KEY}.ENDPOINT. Nothing was changed"
        )?;
        require!(
            names(list).all(|name| !name.is_empty()),
            "{key:.300} must be * or a comma-separated list of namespaces, but is {list:.300}. Nothing was changed"
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_of_an_endpoint_replaces_that_of_its_namespace() {
        for (shared, own, allowed) in [
            ("", "", "ab"),
            ("a, b", "", "a b"),
            ("a", "ab", "ab"),
            ("", "b", "b"),
            ("a", "*", "a b ab"),
        ] {
            let lists = [("", shared), (".shop", own), (".other", "*")];
            let data = BTreeMap::from(
                lists.map(|(suffix, list)| (format!("{CALLERS_KEY}{suffix}"), list.to_owned())),
            );
            assert_eq!(check_caller_lists(&data), Ok(()));
            let callers = ["a", "b", "ab"]
                .into_iter()
                .filter(|caller| refusing_list(&data, "shop", caller, *caller == "ab").is_none());
            assert_eq!(Vec::from_iter(callers).join(" "), allowed);
        }
    }

    #[test]
    fn malformed_lists_are_rejected() {
        for (key, list) in [
            ("caller", "a"),
            ("callers.", "a"),
            ("callers.a_b", "a"),
            ("callers", "a,,b"),
            ("callers", " "),
        ] {
            let data = BTreeMap::from([(format!("kvorum.nexus_{key}"), list.to_owned())]);
            assert!(check_caller_lists(&data).is_err(), "{key}={list}");
        }
    }
}
