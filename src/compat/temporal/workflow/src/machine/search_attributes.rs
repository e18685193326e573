//! The search attributes that the server sets.

use std::collections::BTreeSet;

use serde_json::Value;

use super::state::Workflow;
use crate::api::common::Payload;
use crate::api::enums::IndexedValueType;
use crate::attributes::attribute_payload;

impl Workflow {
    /// Lists the pauses of a workflow and of its activities in the search attribute `TemporalPauseInfo`.
    pub(super) fn update_pause_attribute(&mut self) {
        const MAX_TYPES: usize = 32;
        if self.is_standalone_activity() {
            return;
        }

        let mut entries = Vec::new();
        if let Some(pause) = &self.run().extras.pause {
            entries.push(format!("Workflow:{}", self.name.id));
            if !pause.reason.is_empty() {
                entries.push(format!("Reason:{}", pause.reason));
            }
        }

        let paused = self
            .activities
            .values()
            .filter(|activity| activity.is_paused);
        let types: BTreeSet<&String> = paused.map(|activity| &activity.type_name).collect();
        for name in types.into_iter().take(MAX_TYPES) {
            entries.push(format!("property:activityType={name}"));
        }
        self.set_keywords("TemporalPauseInfo", entries);
    }

    /// Copies the totals of a closing run's external payloads to its search attributes.
    pub(super) fn list_external_payloads(&mut self) {
        let count = self.run().extras.external_payloads;
        let bytes = self.run().extras.external_bytes;
        if count > 0 {
            self.set_attribute(
                "TemporalExternalPayloadCount",
                IndexedValueType::Int,
                Some(count.into()),
            );
            self.set_attribute(
                "TemporalExternalPayloadSizeBytes",
                IndexedValueType::Int,
                Some(bytes.into()),
            );
        }
    }

    pub(super) fn attribute(&self, name: &str) -> Option<&Payload> {
        self.details
            .get(&())?
            .search_attributes
            .indexed_fields
            .get(name)
    }

    /// Sets a keyword list that the server maintains. An empty list removes the search attribute.
    pub(super) fn set_keywords(&mut self, name: &str, values: Vec<String>) {
        let value = if values.is_empty() {
            None
        } else {
            Some(Value::from(values))
        };
        self.set_attribute(name, IndexedValueType::KeywordList, value);
    }

    /// Sets or removes a search attribute that the server maintains. Writes nothing unless the value changes, because
    /// each change also rewrites the row from which lists of workflows show this run.
    pub(super) fn set_attribute(
        &mut self,
        name: &str,
        kind: IndexedValueType,
        value: Option<Value>,
    ) {
        let value = value.map(|value| attribute_payload(kind, value));
        if self.attribute(name) == value.as_ref() {
            return;
        }

        self.details.change((), |details| {
            let fields = &mut details.search_attributes.indexed_fields;
            match value {
                Some(value) => fields.insert(name.to_owned(), value),
                None => fields.remove(name),
            };
        });
    }
}
