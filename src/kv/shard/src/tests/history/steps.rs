//! The random steps of a history.

use super::*;

#[derive(Clone, Debug)]
pub(super) enum HistoryStep {
    Begin {
        reads: Vec<Bytes>,
        range: Option<KeyRange>,
        writes: Vec<TxnWrite>,
    },
    Prepare(Index, usize),
    Decide(Index),
    Abort(Index),
    WriteRollbackMarker(Index, Index),
    ResolveLocks(Index, usize),
    Forget(Index),
    Recover(Index),
    Put(Bytes),
    Delete(Bytes),
    Add(Bytes),
    /// Reads a key at a recent timestamp.
    Read(Bytes, u64),
    Pause {
        minutes: u64,
    },
    Collect,
    Compact,
}

pub(super) fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![Just("a"), Just("b"), Just("c"), Just("x"), Just("y")].prop_map(Bytes::from)
}

pub(super) fn range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        Just(KeyRange::new("a", Some("c".into()))),
        Just(KeyRange::new("b", Some("y".into()))),
        Just(KeyRange::new("x", None)),
    ]
}

pub(super) fn write() -> impl Strategy<Value = TxnWrite> {
    prop_oneof![
        3 => key().prop_map(|key| TxnWrite::put(key, Bytes::new())),
        1 => key().prop_map(|key| TxnWrite::Delete { key }),
        1 => key().prop_map(|key| TxnWrite::Add { key, delta: 1, expiry: Expiry::Never }),
    ]
}

pub(super) fn step() -> impl Strategy<Value = HistoryStep> {
    let begin = (
        proptest::collection::vec(key(), 0..3),
        proptest::option::weighted(0.3, range()),
        proptest::collection::vec(write(), 1..4),
    )
        .prop_map(|(reads, range, writes)| HistoryStep::Begin {
            reads,
            range,
            writes,
        });
    let txn = any::<Index>;
    prop_oneof![
        8 => begin,
        16 => (txn(), 0..SHARDS).prop_map(|(txn, shard)| HistoryStep::Prepare(txn, shard)),
        6 => txn().prop_map(HistoryStep::Decide),
        2 => txn().prop_map(HistoryStep::Abort),
        2 => (txn(), any::<Index>()).prop_map(|(txn, key)| HistoryStep::WriteRollbackMarker(txn, key)),
        6 => (txn(), 0..SHARDS).prop_map(|(txn, shard)| HistoryStep::ResolveLocks(txn, shard)),
        2 => txn().prop_map(HistoryStep::Forget),
        3 => txn().prop_map(HistoryStep::Recover),
        2 => key().prop_map(HistoryStep::Put),
        2 => key().prop_map(HistoryStep::Delete),
        2 => key().prop_map(HistoryStep::Add),
        6 => (key(), 0..6u64).prop_map(|(key, back)| HistoryStep::Read(key, back)),
        2 => (0..12u64).prop_map(|minutes| HistoryStep::Pause { minutes }),
        2 => Just(HistoryStep::Collect),
        2 => Just(HistoryStep::Compact),
    ]
}
