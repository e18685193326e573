//! The features of a node. Removing a line removes the feature.

use kvorum_member::FeatureEntry;

pub const FEATURES: &[FeatureEntry] = &[
    FeatureEntry::of::<kvorum_index_engine::IndexFeature>(),
    FeatureEntry::of::<kvorum_lease::LeaseFeature>(),
    FeatureEntry::of::<kvorum_activity::ActivityFeature>(),
    #[cfg(feature = "temporal")]
    FeatureEntry::of::<kvorum_temporal_server::WorkflowFeature>(),
    FeatureEntry::of::<kvorum_saga_engine::SagaFeature>(),
    #[cfg(feature = "etcd")]
    FeatureEntry::of::<crate::etcd::EtcdFeature>(),
    #[cfg(feature = "console")]
    FeatureEntry::of::<crate::console::ConsoleFeature>(),
    #[cfg(test)]
    FeatureEntry::of::<tests::Probe>(),
];

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use futures::future::BoxFuture;
    use tokio::time::Instant;

    use crate::{Embedded, NodeConfig};
    use kvorum_access::{AccessChange, AccessLevel, Grant, GrantScope, UserRecord};
    use kvorum_member::access::change_rules;
    use kvorum_member::{Feature, FeatureContext};
    use kvorum_types::codec::keyspace::feature_key;
    use kvorum_types::{ErrorKind, KeyRange, Result, Timestamp, TxnWrite};

    pub struct Probe(Arc<FeatureContext>);

    impl Feature for Probe {
        fn new(node: Arc<FeatureContext>) -> Self {
            Self(node)
        }

        fn name(&self) -> &'static str {
            "probe"
        }

        fn call(
            &self,
            key: Bytes,
            value: Bytes,
            deadline: Instant,
        ) -> BoxFuture<'_, Result<Bytes>> {
            Box::pin(async move {
                let rows = &self.0.rows;
                let put = TxnWrite::put(key, value);
                rows.commit(rows.now().await?, Vec::new(), vec![put], deadline)
                    .await?;
                Ok("stored".into())
            })
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_listed_feature_has_a_call_a_keyspace_and_a_permission() -> Result<()> {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Embedded::open_with(NodeConfig {
            in_memory: true,
            ..NodeConfig::new(dir.path())
        })
        .await?;
        let member = store.core.member()?;
        for (name, feature) in [("author", "probe"), ("stranger", "other")] {
            let grant = Grant::new(AccessLevel::Write, GrantScope::Feature, feature.into())?;
            let user = UserRecord {
                roles: [name.to_owned()].into(),
                ..UserRecord::default()
            };
            for change in [
                AccessChange::CreateRole,
                AccessChange::Grant(grant),
                AccessChange::CreateUser(user),
            ] {
                change_rules(&member, name, change).await?;
            }
        }
        store.core.admission()?.rules.latest().await?;
        let author = store.core.client_of("author").await?;
        let stranger = store.core.client_of("stranger").await?;
        let key = feature_key("probe", b"a");
        assert_eq!(
            author
                .connection()
                .call_feature("probe", key.clone(), "first".into())
                .await?,
            "stored"
        );
        for (client, feature, key, expected) in [
            (&stranger, "probe", key.clone(), ErrorKind::Denied),
            (
                &author,
                "probe",
                feature_key("other", b"a"),
                ErrorKind::Invalid,
            ),
            (&store.client(), "missing", key.clone(), ErrorKind::Invalid),
        ] {
            let error = client
                .connection()
                .call_feature(feature, key, "second".into())
                .await
                .expect_err("refused");
            assert_eq!(error.kind, expected, "{error}");
        }
        let backup = store
            .client()
            .connection()
            .read_for_backup(&KeyRange::prefix(key), Timestamp::ZERO)
            .await?;
        assert_eq!(backup.rows[0].value, Some(Bytes::from("first")));
        Ok(())
    }
}
