//! The cluster to which the clients of a run send their requests.

use std::sync::Arc;
use std::time::Duration;

use kvorum::Client;
use kvorum::client::ClientBuilder;
use tokio::sync::RwLockReadGuard;

use crate::hosts::TestCluster;
use crate::workload::EtcdWorkload;

#[derive(Clone)]
pub(super) enum LoadTarget {
    /// A cluster that the run has started.
    Own(Arc<TestCluster>),
    /// An existing kvorum cluster. `builder` has the certificates and credentials.
    Kvorum {
        endpoints: Vec<String>,
        builder: Box<ClientBuilder>,
    },
    /// An existing cluster with etcd's API. The workload has the connections.
    Etcd(Arc<EtcdWorkload>),
}

/// The connections of one client.
#[derive(Clone)]
pub(super) enum Session {
    Kvorum(Client),
    Etcd(Arc<EtcdWorkload>),
}

impl LoadTarget {
    /// Returns the number of nodes that a client can contact first.
    pub(super) fn entry_points(&self) -> usize {
        match self {
            Self::Own(cluster) => cluster.len(),
            Self::Kvorum { endpoints, .. } => endpoints.len(),
            Self::Etcd(_) => 1,
        }
    }

    /// Opens a session that contacts the node with the index `first` before the others.
    pub(super) async fn connect(&self, first: usize, timeout: Duration) -> kvorum::Result<Session> {
        match self {
            Self::Own(cluster) => Ok(Session::Kvorum(cluster.client(first, timeout).await?)),
            Self::Kvorum { endpoints, builder } => {
                let mut endpoints = endpoints.clone();
                endpoints.rotate_left(first);
                let builder = builder.clone().endpoints(endpoints).deadline(timeout);
                Ok(Session::Kvorum(builder.connect().await?))
            }
            Self::Etcd(workload) => Ok(Session::Etcd(Arc::clone(workload))),
        }
    }

    /// Waits while a restore holds requests back. A client keeps the guard until its request has ended.
    pub(super) async fn admit_request(&self) -> Option<RwLockReadGuard<'_, ()>> {
        match self {
            Self::Own(cluster) => Some(cluster.admit_request().await),
            Self::Kvorum { .. } | Self::Etcd(_) => None,
        }
    }
}
