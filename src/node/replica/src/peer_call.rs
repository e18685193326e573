//! The calls between the nodes of a cluster.
//!
//! A [`PeerCall`] ties the number of a call to the types of its request and its reply. The sender and the handler
//! use the same constant, so the compiler checks that they agree.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use kvorum_multiraft::PeerCallClass;
use kvorum_multiraft::{CallId, MultiRaft};
use kvorum_types::{Error, NodeId, Result, codec};

/// The calls of the store. Never reuse a number. The numbers 23 to 26, 30, 45, 84 and 100 to 999 belong to features.
#[derive(Clone, Copy, Debug)]
pub enum CallKind {
    AllocateTimestamps = 1,
    GetMap = 2,
    SystemOperation = 3,
    Txn = 4,
    ReadIndexClient = 5,
    ClosedTimestamps = 6,
    WaitingTxn = 7,
    Report = 8,
    CreateReplica = 9,
    PlacementCommand = 10,
    RemovalVote = 11,
    Removed = 12,
    GetPlacement = 13,
    ChangePlacement = 14,
    ConfirmFreeze = 15,
    Absorb = 16,
    FindMerge = 17,
    Checksum = 18,
    Diverged = 19,
    StoreVersion = 20,
    GetRules = 21,
    ChangeRules = 22,
    TxnList = 28,
    LastReport = 31,
    PrepareFreeze = 47,
    DiskState = 50,
    DiscardVersions = 51,
    AdvanceTime = 60,
    Protections = 61,
    Clock = 70,
    Retire = 80,
    Redundancy = 81,
    Disputed = 82,
    Crossing = 83,
}

impl CallKind {
    const fn class(self) -> PeerCallClass {
        match self {
            Self::AllocateTimestamps => PeerCallClass::Timestamps,
            Self::ReadIndexClient | Self::ClosedTimestamps => PeerCallClass::Reads,
            Self::Txn => PeerCallClass::Transactions,
            Self::WaitingTxn => PeerCallClass::WaitingTransactions,
            Self::TxnList => PeerCallClass::TransactionLists,
            Self::SystemOperation | Self::AdvanceTime | Self::Protections => {
                PeerCallClass::SystemWrites
            }
            Self::GetMap
            | Self::Report
            | Self::LastReport
            | Self::Crossing
            | Self::StoreVersion
            | Self::DiskState
            | Self::Clock => PeerCallClass::Status,
            Self::GetPlacement | Self::ChangePlacement | Self::Retire | Self::Redundancy => {
                PeerCallClass::Placement
            }
            Self::CreateReplica
            | Self::PlacementCommand
            | Self::RemovalVote
            | Self::Removed
            | Self::PrepareFreeze
            | Self::ConfirmFreeze
            | Self::Absorb
            | Self::FindMerge
            | Self::Checksum
            | Self::Diverged
            | Self::Disputed
            | Self::DiscardVersions => PeerCallClass::Maintenance,
            Self::GetRules | Self::ChangeRules => PeerCallClass::Access,
        }
    }
}

/// A request or a reply.
pub trait PeerMessage: Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> PeerMessage for T {}

/// A call with the request `Q` and the reply `R`.
pub struct PeerCall<Q, R> {
    id: CallId,
    name: CallName,
    types: PhantomData<fn(Q) -> R>,
}

enum CallName {
    Store(CallKind),
    Feature(&'static str),
}

impl<Q: PeerMessage, R: PeerMessage> PeerCall<Q, R> {
    /// Declares a call of the store.
    pub const fn new(kind: CallKind) -> Self {
        Self {
            id: CallId {
                class: kind.class(),
                number: kind as u32,
            },
            name: CallName::Store(kind),
            types: PhantomData,
        }
    }

    /// Declares a call of a feature. A node doesn't start if two of its calls have the same number.
    pub const fn of_feature(number: u32, name: &'static str, class: PeerCallClass) -> Self {
        Self {
            id: CallId { class, number },
            name: CallName::Feature(name),
            types: PhantomData,
        }
    }

    /// Returns the name of the call's golden file, and its types, for [`peer_calls!`](crate::peer_calls).
    pub fn format(&self) -> (String, PhantomData<(Q, R)>) {
        let number = self.id.number;
        let file = match self.name {
            CallName::Store(kind) => format!("{number}-{kind:?}"),
            CallName::Feature(name) => format!("{number}-{name}"),
        };
        (file, PhantomData)
    }

    /// Calls a node, which may be this one. Returns the errors of [`MultiRaft::call`].
    pub fn send<'a>(
        &self,
        multiraft: &'a MultiRaft,
        to: NodeId,
        request: &Q,
        timeout: Duration,
    ) -> impl Future<Output = Result<R>> + Send + use<'a, Q, R> {
        let reply = multiraft.call(to, self.id, codec::encode_message(request).into(), timeout);
        async move { codec::decode_message(&reply.await?, "the reply of another node") }
    }
}

/// Declares the calls of a module. Each gets a test that compares its request and its reply with a golden file.
#[macro_export]
macro_rules! peer_calls {
    ($($call:ident),+ $(,)?) => {
        #[cfg(test)]
        #[allow(non_snake_case)]
        mod call_formats {
            $(#[test]
            fn $call() {
                let (name, types) = super::$call.format();
                kvorum_test_support::formats::check_message_of(&name, types);
            })+
        }
    };
}

type EncodedHandler = Box<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes>> + Send + Sync>;

/// The handlers of the calls that a node answers.
#[derive(Default)]
pub struct CallHandlers(BTreeMap<u32, EncodedHandler>);

impl CallHandlers {
    /// Adds the handler of a call. It receives `state`, but doesn't keep it alive between calls.
    pub fn add<S, Q: PeerMessage, R: PeerMessage, F>(
        &mut self,
        call: PeerCall<Q, R>,
        state: &Arc<S>,
        handler: fn(Arc<S>, Q) -> F,
    ) where
        S: Send + Sync + 'static,
        F: Future<Output = Result<R>> + Send + 'static,
    {
        let state = Arc::downgrade(state);
        let encoded: EncodedHandler = Box::new(move |body| {
            let state = state.upgrade();
            Box::pin(async move {
                let state = state.ok_or_else(|| Error::unavailable("the node is stopping"))?;
                let request = codec::decode_message(&body, "the request of another node")?;
                let reply = handler(state, request).await?;
                Ok(codec::encode_message(&reply).into())
            })
        });
        let replaced = self.0.insert(call.id.number, encoded);
        assert!(
            replaced.is_none(),
            "the call {} has two handlers",
            call.id.number
        );
    }

    /// Makes `multiraft` answer calls with these handlers.
    pub fn install(self, multiraft: &MultiRaft) {
        multiraft.on_call(Arc::new(move |_from, id, body| match self.0.get(&id) {
            Some(handler) => handler(body),
            None => Box::pin(std::future::ready(Err(Error::invalid(format!(
                "this node (version {}) does not support call {id}: run the same version, with the same features, on all nodes",
                env!("CARGO_PKG_VERSION")
            ))))),
        }));
    }
}

/// A protobuf message inside a request or a reply.
pub struct Protobuf<M>(pub M);

impl<M: prost::Message> Serialize for Protobuf<M> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0.encode_to_vec())
    }
}

impl<'de, M: prost::Message + Default> Deserialize<'de> for Protobuf<M> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        M::decode(Bytes::deserialize(deserializer)?)
            .map(Self)
            .map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::single_replica::SingleReplica;
    use kvorum_types::ErrorKind;

    const REPEAT: PeerCall<Protobuf<String>, String> = PeerCall::new(CallKind::Checksum);

    #[tokio::test(flavor = "multi_thread")]
    async fn a_call_reaches_its_handler_until_the_state_is_dropped() {
        let single = SingleReplica::start().await;
        let times = Arc::new(2);
        let mut handlers = CallHandlers::default();
        handlers.add(REPEAT, &times, |times, text| async move {
            Ok(text.0.repeat(*times))
        });
        handlers.install(&single.multiraft);
        let text = Protobuf("ab".to_owned());
        let timeout = Duration::from_secs(60);
        let send =
            |call: PeerCall<_, String>| call.send(&single.multiraft, NodeId(1), &text, timeout);
        assert_eq!(send(REPEAT).await.expect("a reply"), "abab");
        assert_eq!(
            send(PeerCall::new(CallKind::Clock))
                .await
                .expect_err("unknown")
                .kind,
            ErrorKind::Invalid
        );
        drop(times);
        assert_eq!(
            send(REPEAT).await.expect_err("dropped").kind,
            ErrorKind::Unavailable
        );
        single.stop().await;
    }
}
