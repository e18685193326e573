//! Merges the settings of the source's namespace with those that the cluster already has.

use std::collections::{BTreeMap, HashMap};

use crate::report::ImportedNamespace;
use kvorum_temporal_workflow::api::enums::ArchivalState;
use kvorum_temporal_workflow::api::namespace::{NamespaceConfig, UpdateNamespaceInfo};
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::time::{duration, duration_ms};
use kvorum_temporal_workflow::{ApiError, require};

/// Returns the settings that the namespace has after the import.
pub fn merged_settings(
    original: rpc::DescribeNamespaceResponse,
    attributes: &HashMap<String, i32>,
    existing: Option<Namespace>,
    skipped: &mut ImportedNamespace,
) -> Result<Namespace, ApiError> {
    let mut info = original.namespace_info.unwrap_or_default();
    let config = original.config.unwrap_or_default();
    let archival = [
        config.history_archival_state(),
        config.visibility_archival_state(),
    ];

    let mut warn = |reason: &str| skipped.warn("namespace", &info.name, reason);
    if original.is_global_namespace {
        warn("kvorum doesn't replicate it to other clusters");
    }
    if archival.contains(&ArchivalState::Enabled) {
        warn("kvorum has no archival, and archived runs are not copied");
    }
    if config
        .bad_binaries
        .is_some_and(|bad| !bad.binaries.is_empty())
    {
        warn("its bad binaries are not copied");
    }

    // In kvorum, the entries with this prefix are settings, and one of them lets workflows write users' keys. So the
    // source must not be able to set them.
    let all_entries = info.data.len();
    info.data.retain(|key, _| !key.starts_with("kvorum."));
    if info.data.len() < all_entries {
        warn("its data with the prefix kvorum. is not copied");
    }

    // A shorter retention period would delete runs that the cluster already has.
    let mut retention_ms = duration_ms(&config.workflow_execution_retention_ttl);
    if let Some(existing) = &existing {
        retention_ms = retention_ms.max(existing.retention_ms);
    }
    let mut settings = Namespace::register(&rpc::RegisterNamespaceRequest {
        namespace: info.name,
        description: info.description,
        owner_email: info.owner_email,
        data: info.data,
        workflow_execution_retention_period: duration(retention_ms),
        ..Default::default()
    })?;
    settings.registration_id = kvorum_platform::random();
    if let Some(existing) = existing {
        let update = additions(&settings, &existing);
        let merged = existing.updated(&update)?;
        for field in fields_not_taken(&settings, &merged) {
            let reason = format!("its {field} is not copied, because kvorum has another one");
            skipped.warn("namespace", &merged.name, reason);
        }
        settings = merged;
    }

    for (name, value_type) in BTreeMap::from_iter(attributes) {
        let has_same_type = settings
            .attribute_type(name)
            .is_none_or(|own| own as i32 == *value_type);
        require!(
            has_same_type,
            "the search attribute {name} has another type in kvorum: remove it there"
        )?;
    }

    if attributes.is_empty() {
        Ok(settings)
    } else {
        settings.with_search_attributes(attributes)
    }
}

/// Names the fields of `original` that have another value in `merged`.
fn fields_not_taken(original: &Namespace, merged: &Namespace) -> Vec<String> {
    let mut fields = Vec::new();
    for (name, wanted, found) in [
        ("description", &original.description, &merged.description),
        ("owner", &original.owner, &merged.owner),
    ] {
        if !wanted.is_empty() && wanted != found {
            fields.push(name.to_owned());
        }
    }
    for (key, value) in &original.data {
        if merged.data.get(key) != Some(value) {
            fields.push(format!("value for the data key {key:?}"));
        }
    }
    fields
}

/// Returns the request that adds the description, owner and data of `settings` where `existing` has none, and that
/// selects the longer retention period.
pub fn additions(settings: &Namespace, existing: &Namespace) -> rpc::UpdateNamespaceRequest {
    // An empty field of the request changes nothing.
    let unless_set = |new: &str, old: &str| {
        if old.is_empty() {
            new.to_owned()
        } else {
            String::new()
        }
    };
    let description = unless_set(&settings.description, &existing.description);
    let owner_email = unless_set(&settings.owner, &existing.owner);

    // An operator may have changed kvorum's own settings since they were read.
    let data = settings
        .data
        .clone()
        .into_iter()
        .filter(|(key, _)| !key.starts_with("kvorum.") && !existing.data.contains_key(key))
        .collect();
    let config = NamespaceConfig {
        workflow_execution_retention_ttl: duration(
            settings.retention_ms.max(existing.retention_ms),
        ),
        ..Default::default()
    };
    let info = UpdateNamespaceInfo {
        description,
        owner_email,
        data,
        ..Default::default()
    };
    rpc::UpdateNamespaceRequest {
        update_info: Some(info),
        config: Some(config),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_temporal_workflow::api::enums::IndexedValueType;

    #[test]
    fn the_first_conflicting_search_attribute_by_name_is_reported() {
        let attributes = |kind: IndexedValueType| {
            HashMap::from(["A", "B"].map(|name| (name.to_owned(), kind as i32)))
        };
        let existing = Namespace::default_namespace()
            .with_search_attributes(&attributes(IndexedValueType::Int))
            .unwrap();
        let mut original = rpc::DescribeNamespaceResponse::default();
        original
            .namespace_info
            .get_or_insert_default()
            .name
            .clone_from(&existing.name);

        // Each map has its own iteration order.
        for _ in 0..64 {
            let imported = attributes(IndexedValueType::Bool);
            let mut report = ImportedNamespace::default();
            let error = merged_settings(
                original.clone(),
                &imported,
                Some(existing.clone()),
                &mut report,
            )
            .unwrap_err();
            assert_eq!(
                error.message,
                "the search attribute A has another type in kvorum: remove it there"
            );
        }
    }
}
