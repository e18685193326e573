//! The connections of a client: how they are opened, replaced after a fork, and closed.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvorum::client::{CancellationToken, ClientBuilder, Credentials, ReadPolicy, TlsFiles};
use kvorum::{Client, Error, Result};
use parking_lot::Mutex;
use pyo3::prelude::*;

use crate::call::NativeCall;
use crate::client::NativeClient;
use crate::convert::{ToPython, exception};
use crate::runtime::{InRuntime, runtime};

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub struct ConnectKeywords {
    endpoints: Option<Vec<String>>,
    /// The environment variables, apart from those that Python has already merged with the arguments.
    variables: HashMap<String, String>,
    deadline_ms: Option<u64>,
    zone: Option<String>,
    tls_ca: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
    user: Option<String>,
    password: Option<String>,
    token: Option<String>,
}

fn builder(options: ConnectKeywords) -> Result<ClientBuilder> {
    let mut builder = match options.endpoints {
        Some(endpoints) => Client::builder().endpoints(endpoints),
        None => ClientBuilder::from_variables(|name| Ok(options.variables.get(name).cloned()))?,
    };
    if let Some(deadline_ms) = options.deadline_ms {
        builder = builder.deadline(Duration::from_millis(deadline_ms));
    }
    if let Some(zone) = options.zone {
        builder = builder.zone(zone).read_policy(ReadPolicy::Nearest);
    }
    if let Some(files) = TlsFiles::from_options(options.tls_ca, options.tls_cert, options.tls_key)?
    {
        builder = builder.tls(files);
    }
    if let Some(user) = options.user
        && let Some(password) = options.password
    {
        builder = builder.credentials(Credentials::Password { user, password });
    } else if let Some(token) = options.token {
        builder = builder.credentials(Credentials::Token(token));
    }
    Ok(builder)
}

#[pyfunction]
pub fn connect(options: ConnectKeywords) -> PyResult<NativeCall> {
    let builder = builder(options).map_err(exception)?;
    Ok(NativeCall::spawn(runtime()?, async move {
        let client = builder.clone().connect().await?;
        Ok(NativeClient(ClientHandle::new(client, Some(builder))))
    }))
}

pub fn closed_error() -> Error {
    Error::invalid("the client is closed: call `connect` for a new one")
}

struct SharedClient {
    /// `None` after `close`. Only Python's threads take the lock, and they run no Python code while they hold it.
    current: Mutex<Option<Arc<InRuntime<Client>>>>,
    /// `None` for an in-memory store, which a child process can't reach.
    builder: Option<ClientBuilder>,
    closed: CancellationToken,
}

impl SharedClient {
    /// Returns the client. In a child process, first replaces it with one that has its own connections.
    fn in_this_process(&self, runtime: &tokio::runtime::Runtime) -> Result<Arc<InRuntime<Client>>> {
        let mut current = self.current.lock();
        let client = current.as_mut().ok_or_else(closed_error)?;
        // After a fork, the parent's connections must not be used.
        if let Some(inherited) = client.inherited()
            && let Some(builder) = &self.builder
        {
            let _context = runtime.enter();
            *client = Arc::new(InRuntime::new(builder.clone().reconnect(inherited)?));
        }
        Ok(Arc::clone(client))
    }
}

/// A client that can be closed, and that connects again in a child process. Clones share the connections.
#[derive(Clone)]
pub struct ClientHandle {
    shared: Arc<SharedClient>,
    deadline: Option<Duration>,
}

impl ClientHandle {
    /// Call this in the context of the runtime.
    pub fn new(client: Client, builder: Option<ClientBuilder>) -> Self {
        let current = Mutex::new(Some(Arc::new(InRuntime::new(client))));
        Self {
            shared: Arc::new(SharedClient {
                current,
                builder,
                closed: CancellationToken::new(),
            }),
            deadline: None,
        }
    }

    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            deadline: Some(deadline),
        }
    }

    /// Runs a function that doesn't wait.
    pub fn with<R>(&self, function: impl FnOnce(&Client) -> Result<R>) -> PyResult<R> {
        let client = self.shared.in_this_process(runtime()?).map_err(exception)?;
        client.with(|client| match self.deadline {
            Some(deadline) => function(&client.with_deadline(deadline)),
            None => function(client),
        })
    }

    /// Returns a [short operation](NativeCall::new) on a clone of the client.
    pub fn call<R, F>(&self, work: impl FnOnce(Client) -> F) -> PyResult<NativeCall>
    where
        R: ToPython,
        F: Future<Output = Result<R>> + Send + 'static,
    {
        self.with(|client| Ok(NativeCall::new(work(client.clone()))))
    }

    /// Starts a task with a clone of the client.
    pub fn spawn<R, F>(&self, work: impl FnOnce(Client) -> F) -> PyResult<NativeCall>
    where
        R: ToPython,
        F: Future<Output = Result<R>> + Send + 'static,
    {
        let runtime = runtime()?;
        self.with(|client| Ok(NativeCall::spawn(runtime, work(client.clone()))))
    }

    /// Returns the token that [`Self::close`] cancels. All operations that have no end of their own must watch it.
    pub fn closed(&self) -> &CancellationToken {
        &self.shared.closed
    }

    pub fn close(&self) {
        *self.shared.current.lock() = None;
        self.shared.closed.cancel();
    }
}
