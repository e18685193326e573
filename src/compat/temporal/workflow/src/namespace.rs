//! The settings of a namespace, including its custom search attributes, and the checks of requests' search attributes.

use std::collections::{BTreeMap, HashMap};

use prost::Message;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::api::enums::{ArchivalState, IndexedValueType, NamespaceState, ReplicationState};
use crate::api::namespace::{NamespaceConfig, NamespaceInfo, namespace_info};
use crate::api::{Duration, common, details, operator, replication, service};
use crate::attributes::{AttributeValue, SYSTEM_ATTRIBUTES, built_in_attributes, type_name};
use crate::deployment::Deployments;
use crate::error::{ApiCode, ApiError, ApiResult};
use crate::limits::{MAX_PAYLOAD_BYTES, WorkflowLimits};
use crate::nexus::callers::check_caller_lists;
use crate::queue_settings::QueueSettings;
use crate::time::{duration, duration_ms};

/// The namespace that exists without being registered.
pub const DEFAULT_NAMESPACE: &str = "default";
/// The name of the only cluster in Temporal's terms.
pub const CLUSTER_NAME: &str = "active";

const MAX_NAME_BYTES: usize = 255;
/// The maximum total size of the description, the owner and the data.
const MAX_SETTINGS_BYTES: usize = 64 * 1024;
const MIN_RETENTION_MS: u64 = 3_600_000;
const DEFAULT_RETENTION_MS: u64 = 24 * 3_600_000;
const MAX_CUSTOM_ATTRIBUTES: usize = 500;

// Limits for the search attributes of one request.
const MAX_ATTRIBUTES: usize = 100;
const MAX_ATTRIBUTE_BYTES: usize = 2 * 1024;
const MAX_TOTAL_ATTRIBUTE_BYTES: usize = 40 * 1024;

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Namespace {
    pub name: String,
    pub description: String,
    pub owner: String,
    pub data: BTreeMap<String, String>,
    /// How long closed runs are kept.
    pub retention_ms: u64,
    /// A random number that distinguishes a retried registration from a new one with the same name.
    pub registration_id: u128,
    /// When the deletion of the namespace began.
    pub deleted_ms: Option<u64>,
    /// The state "deprecated" is only reported, and has no effect.
    is_deprecated: bool,
    /// The values are those of `IndexedValueType`.
    custom_attributes: BTreeMap<String, i32>,
    pub queues: QueueSettings,
    pub deployments: Deployments,
}

kvorum_types::stored!(Namespace);

/// Returns the id of a namespace, which is a UUID derived from its name.
pub fn namespace_id(name: &str) -> String {
    derived_uuid(name)
}

/// Returns a UUID that depends only on the text.
pub fn derived_uuid(text: &str) -> String {
    uuid::Builder::from_random_bytes(xxh3_128(text.as_bytes()).to_be_bytes())
        .into_uuid()
        .to_string()
}

/// Checks that a namespace can have this name.
pub fn check_namespace_name(name: &str) -> ApiResult<()> {
    require!(!name.is_empty(), "Namespace is empty.")?;
    require!(
        name.len() <= MAX_NAME_BYTES,
        "Namespace length exceeds limit."
    )?;
    require!(
        !name.contains(['\0', '/']),
        "The name of a namespace must not contain a slash or a zero byte."
    )
}

pub fn namespace_not_found(name: &str) -> ApiError {
    ApiError::new(ApiCode::NotFound, format!("Namespace {name} is not found.")).with_detail(
        &details::NamespaceNotFoundFailure {
            namespace: name.to_owned(),
        },
    )
}

pub fn namespace_already_exists(name: &str) -> ApiError {
    let detail = details::NamespaceAlreadyExistsFailure {};
    ApiError::already_exists(format!("Namespace {name:?} already exists"), &detail)
}

impl Namespace {
    /// Returns the settings that the namespace `default` has until they are changed.
    pub fn default_namespace() -> Self {
        Self {
            name: DEFAULT_NAMESPACE.to_owned(),
            retention_ms: DEFAULT_RETENTION_MS,
            ..Self::default()
        }
    }

    pub fn register(request: &service::RegisterNamespaceRequest) -> ApiResult<Self> {
        check_namespace_name(&request.namespace)?;
        check_features(
            request.is_global_namespace,
            [
                request.history_archival_state(),
                request.visibility_archival_state(),
            ],
        )?;
        let namespace = Self {
            name: request.namespace.clone(),
            description: request.description.clone(),
            owner: request.owner_email.clone(),
            data: request.data.clone().into_iter().collect(),
            retention_ms: checked_retention_ms(&request.workflow_execution_retention_period)?,
            ..Self::default_namespace()
        };
        namespace.check_data()?;
        Ok(namespace)
    }

    /// Returns the changed settings. Empty fields of the request change nothing.
    pub fn updated(mut self, request: &service::UpdateNamespaceRequest) -> ApiResult<Self> {
        let config = request.config.clone().unwrap_or_default();
        check_features(
            request.promote_namespace,
            [
                config.history_archival_state(),
                config.visibility_archival_state(),
            ],
        )?;
        if config
            .bad_binaries
            .is_some_and(|bad| !bad.binaries.is_empty())
        {
            return Err(ApiError::unimplemented("marking binaries as bad"));
        }

        if config.workflow_execution_retention_ttl.is_some() {
            self.retention_ms = checked_retention_ms(&config.workflow_execution_retention_ttl)?;
        }
        let info = request.update_info.clone().unwrap_or_default();
        match info.state() {
            NamespaceState::Unspecified => {}
            NamespaceState::Registered if !self.is_deprecated => {}
            NamespaceState::Deprecated => self.is_deprecated = true,
            _ => return Err(ApiError::invalid("Invalid namespace state update.")),
        }

        if !info.description.is_empty() {
            self.description = info.description;
        }
        if !info.owner_email.is_empty() {
            self.owner = info.owner_email;
        }
        self.data.extend(info.data);
        self.check_data()?;
        Ok(self)
    }

    pub fn limits(&self) -> WorkflowLimits {
        // Only data that was written before these keys had a meaning can be invalid.
        WorkflowLimits::parse(&self.data).unwrap_or_default()
    }

    fn check_data(&self) -> ApiResult<()> {
        let data_bytes: usize = self
            .data
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        let bytes = self.description.len() + self.owner.len() + data_bytes;
        require!(
            bytes <= MAX_SETTINGS_BYTES,
            "the description, owner and data of the namespace have {bytes} bytes, over the limit of \
             {MAX_SETTINGS_BYTES}"
        )?;
        check_caller_lists(&self.data)?;
        WorkflowLimits::parse(&self.data).map(drop)
    }

    pub fn describe(&self) -> service::DescribeNamespaceResponse {
        let config = NamespaceConfig {
            workflow_execution_retention_ttl: duration(self.retention_ms),
            bad_binaries: Some(Default::default()),
            history_archival_state: ArchivalState::Disabled.into(),
            visibility_archival_state: ArchivalState::Disabled.into(),
            ..Default::default()
        };
        let cluster_name = CLUSTER_NAME.to_owned();
        let replication = replication::NamespaceReplicationConfig {
            active_cluster_name: cluster_name.clone(),
            clusters: vec![replication::ClusterReplicationConfig {
                cluster_name,
                ..Default::default()
            }],
            state: ReplicationState::Normal.into(),
        };
        service::DescribeNamespaceResponse {
            namespace_info: Some(self.info()),
            config: Some(config),
            replication_config: Some(replication),
            ..Default::default()
        }
    }

    fn info(&self) -> NamespaceInfo {
        let state = if self.is_deprecated {
            NamespaceState::Deprecated
        } else {
            NamespaceState::Registered
        };
        NamespaceInfo {
            name: self.name.clone(),
            state: state.into(),
            description: self.description.clone(),
            owner_email: self.owner.clone(),
            data: self.data.clone().into_iter().collect(),
            id: namespace_id(&self.name),
            capabilities: Some(namespace_info::Capabilities {
                eager_workflow_start: true,
                standalone_nexus_operation: true,
                workflow_update_callbacks: true,
                sync_update: true,
                async_update: true,
                worker_heartbeats: true,
                reported_problems_search_attribute: true,
                workflow_pause: true,
                standalone_activities: true,
                standalone_activity_start_delay: true,
                standalone_activity_batch_operations: true,
                standalone_activity_operator_commands: true,

                ..Default::default()
            }),
            limits: Some(namespace_info::Limits {
                blob_size_limit_error: MAX_PAYLOAD_BYTES as i64,
                memo_size_limit_error: MAX_PAYLOAD_BYTES as i64,
                ..Default::default()
            }),
            supports_schedules: true,
        }
    }

    /// Returns the type of a built-in or custom search attribute.
    pub fn attribute_type(&self, name: &str) -> Option<IndexedValueType> {
        built_in_type(name)
            .or_else(|| IndexedValueType::try_from(*self.custom_attributes.get(name)?).ok())
    }

    /// Returns the settings with more search attributes. Existing attributes keep their type.
    pub fn with_search_attributes(mut self, attributes: &HashMap<String, i32>) -> ApiResult<Self> {
        require!(
            !attributes.is_empty(),
            "SearchAttributes are not set on request."
        )?;
        for (name, value_type) in attributes.iter().collect::<BTreeMap<_, _>>() {
            let has_valid_length = (1..=MAX_NAME_BYTES).contains(&name.len());
            require!(
                has_valid_length,
                "The name of a search attribute must have 1 to {MAX_NAME_BYTES} bytes."
            )?;
            let is_reserved = name.starts_with("Temporal") || built_in_type(name).is_some();
            require!(
                !is_reserved,
                "Search attribute {name} is reserved by system."
            )?;
            let is_known = IndexedValueType::try_from(*value_type)
                .is_ok_and(|parsed| parsed != IndexedValueType::Unspecified);
            require!(is_known, "Unknown search attribute type: {value_type}.")?;
            self.custom_attributes
                .entry(name.clone())
                .or_insert(*value_type);
        }

        let has_capacity = self.custom_attributes.len() <= MAX_CUSTOM_ATTRIBUTES;
        require!(
            has_capacity,
            "A namespace can have at most {MAX_CUSTOM_ATTRIBUTES} custom search attributes."
        )?;
        Ok(self)
    }

    /// Returns the settings without some search attributes. Runs keep their values.
    pub fn without_search_attributes(mut self, names: &[String]) -> ApiResult<Self> {
        require!(
            !names.is_empty(),
            "SearchAttributes are not set on request."
        )?;
        for name in names {
            require!(
                built_in_type(name).is_none(),
                "Unable to remove non-custom search attributes: {name}."
            )?;
            self.custom_attributes.remove(name);
        }
        Ok(self)
    }

    pub fn list_search_attributes(&self) -> operator::ListSearchAttributesResponse {
        let system =
            built_in_attributes().map(|(name, value_type)| (name.to_owned(), value_type.into()));
        operator::ListSearchAttributesResponse {
            custom_attributes: self.custom_attributes.clone().into_iter().collect(),
            system_attributes: system.collect(),
            storage_schema: HashMap::new(),
        }
    }

    /// Checks the search attributes of a request, and adds each attribute's type to its metadata. Null values
    /// and empty lists are valid: they delete an attribute.
    pub fn check_search_attributes(
        &self,
        attributes: &mut Option<common::SearchAttributes>,
    ) -> ApiResult<()> {
        let Some(attributes) = attributes else {
            return Ok(());
        };

        let count = attributes.indexed_fields.len();
        let bytes = attributes.encoded_len();
        require!(
            count <= MAX_ATTRIBUTES,
            "number of search attributes {count} exceeds limit {MAX_ATTRIBUTES}"
        )?;

        // Sorted, so that the same request always gets the same error.
        for (name, payload) in attributes
            .indexed_fields
            .iter_mut()
            .collect::<BTreeMap<_, _>>()
        {
            self.check_attribute(name, payload)?;
        }

        require!(
            bytes <= MAX_TOTAL_ATTRIBUTE_BYTES,
            "total size of search attributes {bytes} exceeds size limit {MAX_TOTAL_ATTRIBUTE_BYTES}"
        )
    }

    fn check_attribute(&self, name: &str, payload: &mut common::Payload) -> ApiResult<()> {
        let is_system = SYSTEM_ATTRIBUTES.iter().any(|(system, _)| *system == name);
        require!(
            !is_system,
            "{name} attribute can't be set in SearchAttributes"
        )?;
        let unknown = || {
            format!(
                "Namespace {} has no mapping defined for search attribute {name}",
                self.name
            )
        };
        let value_type = self
            .attribute_type(name)
            .ok_or_else(|| ApiError::invalid(unknown()))?;
        let bytes = payload.data.len();
        require!(
            bytes <= MAX_ATTRIBUTE_BYTES,
            "search attribute {name} value size {bytes} exceeds size limit {MAX_ATTRIBUTE_BYTES}"
        )?;
        let type_name = type_name(value_type);
        require!(
            AttributeValue::decode(payload, value_type).is_some(),
            "invalid value for search attribute {name} of type {type_name}: {}",
            String::from_utf8_lossy(&payload.data).trim_matches('"')
        )?;
        payload.metadata.insert("type".to_owned(), type_name.into());
        Ok(())
    }
}

fn built_in_type(name: &str) -> Option<IndexedValueType> {
    built_in_attributes()
        .find(|(known, _)| *known == name)
        .map(|(_, value_type)| value_type)
}

fn checked_retention_ms(retention: &Option<Duration>) -> ApiResult<u64> {
    let retention_ms = duration_ms(retention);
    require!(
        retention_ms >= MIN_RETENTION_MS,
        "A valid retention period is not set on request."
    )?;
    Ok(retention_ms)
}

/// Rejects the features that kvorum lacks. `archival` has the states for histories and for visibility.
fn check_features(is_global: bool, archival: [ArchivalState; 2]) -> ApiResult<()> {
    if is_global {
        Err(ApiError::unimplemented("global namespaces"))
    } else if archival.contains(&ArchivalState::Enabled) {
        Err(ApiError::unimplemented("archival"))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check(name: &str, value: Value) -> Result<String, String> {
        let custom = HashMap::from([("MyInt".to_owned(), IndexedValueType::Int.into())]);
        let namespace = Namespace::default_namespace()
            .with_search_attributes(&custom)
            .unwrap();
        let payload = common::Payload {
            data: value.to_string().into_bytes(),
            ..Default::default()
        };
        let mut attributes = Some(common::SearchAttributes {
            indexed_fields: [(name.to_owned(), payload)].into(),
        });
        namespace
            .check_search_attributes(&mut attributes)
            .map_err(|error| error.message)?;
        Ok(
            String::from_utf8(attributes.unwrap().indexed_fields[name].metadata["type"].clone())
                .unwrap(),
        )
    }

    #[test]
    fn valid_search_attributes_get_their_type() {
        for value in [json!(1), json!([1]), json!([]), Value::Null] {
            assert_eq!(check("MyInt", value).unwrap(), "Int");
        }
        assert_eq!(
            check("TemporalChangeVersion", json!(["a", "b"])).unwrap(),
            "KeywordList"
        );
    }

    #[test]
    fn invalid_search_attributes_are_rejected() {
        for (name, value, message) in [
            (
                "Nope",
                json!(1),
                "Namespace default has no mapping defined for search attribute Nope",
            ),
            (
                "MyInt",
                json!("x"),
                "invalid value for search attribute MyInt of type Int: x",
            ),
            (
                "MyInt",
                json!([1, 2]),
                "invalid value for search attribute MyInt of type Int: [1,2]",
            ),
            (
                "WorkflowId",
                json!("x"),
                "WorkflowId attribute can't be set in SearchAttributes",
            ),
            (
                "MyInt",
                json!("x".repeat(3000)),
                "search attribute MyInt value size 3002 exceeds size limit 2048",
            ),
        ] {
            assert_eq!(check(name, value).unwrap_err(), message);
        }
    }

    #[test]
    fn a_namespace_needs_a_valid_name_and_retention() {
        let register = |name: &str, retention_ms| {
            Namespace::register(&service::RegisterNamespaceRequest {
                namespace: name.to_owned(),
                workflow_execution_retention_period: duration(retention_ms),
                ..Default::default()
            })
        };
        assert_eq!(
            register("a", MIN_RETENTION_MS).unwrap().retention_ms,
            MIN_RETENTION_MS
        );
        assert!(register("a", MIN_RETENTION_MS - 1).is_err());
        for name in ["", "a/b", "a\0", &"a".repeat(256)] {
            assert!(register(name, MIN_RETENTION_MS).is_err(), "{name}");
        }
    }
}
