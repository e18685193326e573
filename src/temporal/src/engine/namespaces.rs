//! Stores the namespaces. Only the engine of the first partition receives these calls.

use super::state::WorkflowEngine;
use kvorum_types::{ReadAt, codec};
use kvorum_workflow::ApiResult;
use kvorum_workflow::keys::namespace_key;
use kvorum_workflow::namespace::{DEFAULT_NAMESPACE, Namespace};

impl WorkflowEngine {
    pub(super) async fn read_namespace(&self, name: &str) -> ApiResult<Option<Namespace>> {
        let (_, rows) = self.store.read(&[namespace_key(name)], ReadAt::Latest).await?;
        let stored = rows
            .into_iter()
            .flatten()
            .next()
            .map(|row| codec::decode(&row.value, "a namespace"))
            .transpose()?;
        Ok(stored.or_else(|| (name == DEFAULT_NAMESPACE).then(Namespace::default_namespace)))
    }
}
