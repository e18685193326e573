//! The one list of features.

use kvorum_registration::{FeaturePort, Registration};
use kvorum_types::bugs::Bug;
use kvorum_types::{Error, Result};

/// The features of the `kvorum` command, the embedded store and the test store. Removing a line removes the feature.
pub const FEATURES: &[Registration] = &[
    Registration::of::<kvorum_index_engine::IndexFeature>(),
    Registration::of::<kvorum_lease::LeaseFeature>(),
    Registration::of::<kvorum_activity::ActivityFeature>(),
    #[cfg(feature = "temporal")]
    kvorum_temporal_registration::REGISTRATION,
    Registration::of::<kvorum_saga_engine::SagaFeature>(),
    #[cfg(feature = "etcd")]
    Registration::of::<crate::etcd::EtcdFeature>(),
    #[cfg(feature = "console")]
    Registration::of::<crate::console::ConsoleFeature>(),
    #[cfg(test)]
    Registration::of::<tests::Probe>(),
];

/// Returns the port with this name, if one of the features has it.
pub fn port_of<'a>(features: &'a [Registration], name: &str) -> Option<&'a FeaturePort> {
    let mut ports = features.iter().filter_map(|feature| feature.port.as_ref());
    ports.find(|port| port.name == name)
}

/// Returns the [injected bug](kvorum_types::bugs) of the store or of a feature that has this name.
pub fn injected_bug(name: &str) -> Result<Bug> {
    let of_features = FEATURES
        .iter()
        .flat_map(|feature| (feature.node.injected_bugs)());
    let known = Bug::OF_STORE.iter().chain(of_features).copied();
    known.clone().find(|bug| bug.name() == name).ok_or_else(|| {
        let names: Vec<&str> = known.map(Bug::name).collect();
        Error::invalid(format!(
            "{name} is not a known bug; expected one of: {}",
            names.join(", ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use futures::future::BoxFuture;
    use tokio::time::Instant;

    use crate::{Embedded, NodeConfig};
    use kvorum_access::{AccessChange, AccessLevel, Grant, GrantScope, UserRecord};
    use kvorum_permissions::change_rules;
    use kvorum_requests::{Feature, FeatureContext};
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
