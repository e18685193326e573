//! Forwards requests on behalf of users.
//!
//! Most gRPC calls are handled by a client inside the node, which sends session requests to the right nodes. Each user
//! has such a client, which puts the user's account into every request. The node that executes a request checks it
//! against this user's permissions. So the handlers of these gRPC calls need no checks of their own.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::tuning::MAX_DELEGATED_CLIENTS;
use kvorum_client::Client;
use kvorum_context::internal_client::InternalClient;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_routing::{AttemptDeadline, Dialer, Link, LinkError, NodeAddress};
use kvorum_types::{NodeRecord, Result};

/// The clients of all users share one connection to each node.
type SharedLinks = Arc<Mutex<HashMap<NodeAddress, Weak<dyn Link>>>>;

/// The node's internal clients, by the account of their user.
pub struct DelegatedClients {
    dialer: Arc<dyn Dialer>,
    links: SharedLinks,
    own: NodeRecord,
    clients: Mutex<HashMap<String, Arc<InternalClient>>>,
}

impl DelegatedClients {
    pub fn new(dialer: Arc<dyn Dialer>, own: NodeRecord) -> Self {
        Self {
            dialer,
            links: Arc::default(),
            own,
            clients: Mutex::default(),
        }
    }

    /// Returns the client of a user.
    ///
    /// # Errors
    ///
    /// `Unavailable` if no node is reachable.
    pub async fn get(&self, user: &str) -> Result<Client> {
        self.client_of(user).get().await
    }

    fn client_of(&self, user: &str) -> Arc<InternalClient> {
        let mut clients = self.clients.lock();
        if clients.len() >= MAX_DELEGATED_CLIENTS {
            clients.clear();
        }
        if let Some(client) = clients.get(user) {
            return client.clone();
        }

        let dialer = DelegatingDialer {
            dialer: self.dialer.clone(),
            links: self.links.clone(),
            user: user.into(),
        };
        let client = Arc::new(InternalClient::new(Arc::new(dialer), self.own.clone()));
        clients.insert(user.to_owned(), client.clone());
        client
    }
}

struct DelegatingDialer {
    dialer: Arc<dyn Dialer>,
    links: SharedLinks,
    user: Arc<str>,
}

impl Dialer for DelegatingDialer {
    fn link(&self, to: &NodeAddress) -> Arc<dyn Link> {
        let mut links = self.links.lock();
        links.retain(|_, link| link.strong_count() > 0);
        let link = links
            .get(to)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| self.dialer.link(to));
        links.insert(to.clone(), Arc::downgrade(&link));
        Arc::new(DelegatingLink {
            link,
            user: self.user.clone(),
        })
    }

    fn map(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetMapReply>> {
        self.dialer.map(addr)
    }

    fn status(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetStatusReply>> {
        self.dialer.status(addr)
    }
}

struct DelegatingLink {
    link: Arc<dyn Link>,
    user: Arc<str>,
}

impl Link for DelegatingLink {
    fn call(
        &self,
        mut request: Request,
        limit: AttemptDeadline,
    ) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let Some(header) = convert::raw_header_mut(&mut request) else {
            // Without the user's name, the request would run with the permissions of the node.
            return Box::pin(async { Err(LinkError::NotSent("the request has no header".into())) });
        };
        header.on_behalf_of = self.user.to_string();
        self.link.call(request, limit)
    }
}
