//! Changelog subscribers of the simple store in the parent module. This module can also insert errors into
//! the events that a subscriber received, to test whether the checker finds them.

use kvorum_jepsen::history::{
    Function, Op, OpValue, RecordedChange, RecordedEvent, SubscriptionArgs,
};

#[derive(Debug, Default)]
pub struct Log {
    pub transactions: Vec<(u64, Vec<RecordedChange>)>,
}

/// Returns the name and subscription of each subscriber of a generated history.
pub fn subscribers() -> Vec<(&'static str, SubscriptionArgs)> {
    let whole = SubscriptionArgs {
        before_images: true,
        ..SubscriptionArgs::default()
    };
    let part = SubscriptionArgs {
        ranges: vec![("k1".into(), Some("k8".into()))],
        ..whole.clone()
    };
    vec![
        ("all", whole),
        ("part", part),
        (
            "scan",
            SubscriptionArgs {
                initial_scan: true,
                ..SubscriptionArgs::default()
            },
        ),
    ]
}

impl Log {
    /// Returns the events that a subscriber receives next: the subscribed changes of all transactions from
    /// position `from`, and then a progress event with the timestamp `clock`.
    pub fn events(
        &self,
        subscription: &SubscriptionArgs,
        from: usize,
        clock: u64,
    ) -> Vec<RecordedEvent> {
        let mut events = Vec::new();
        for (at, changes) in &self.transactions[from..] {
            let subscribed = changes
                .iter()
                .filter(|changed| subscription.contains(&changed.key))
                .cloned();
            let changes: Vec<RecordedChange> = subscribed
                .map(|changed| RecordedChange {
                    before: if subscription.before_images {
                        changed.before
                    } else {
                        None
                    },
                    ..changed
                })
                .collect();
            if !changes.is_empty() {
                events.push(RecordedEvent::Changes { at: *at, changes });
            }
        }
        events.push(RecordedEvent::Progress { at: clock });
        events
    }
}

pub fn invoke(name: &str, subscription: &SubscriptionArgs, is_first: bool) -> Op {
    let value = if is_first {
        OpValue::Subscription(subscription.clone())
    } else {
        OpValue::Nil
    };
    Op::invoke(0, Function::Consume, value).with_key(name)
}

/// Mutations of a subscriber's events. Each is listed with the anomalies that it may cause.
pub const MUTATIONS: [(&str, &[&str]); 7] = [
    // If the transaction's outcome is unknown, only the reads may show that it has committed.
    (
        "missing transaction",
        &["lost-transaction", "subscribers-differ", "wrong-replay"],
    ),
    ("duplicate transaction", &["duplicate-delivery"]),
    (
        "incomplete transaction",
        &["torn-transaction", "subscribers-differ"],
    ),
    ("split transaction", &["torn-transaction"]),
    (
        "wrong value",
        &["torn-transaction", "wrong-sum", "subscribers-differ"],
    ),
    (
        "wrong previous value",
        &["wrong-before-image", "subscribers-differ"],
    ),
    ("swapped transactions", &["out-of-order"]),
];

/// Mutates one transaction that `subscriber` received, in a copy of `ops`. Skips the first `skip`
/// transactions to which the mutation applies. Returns `None` if there are no more such transactions.
pub fn mutate(ops: &[Op], subscriber: &str, mutation: &str, skip: usize) -> Option<Vec<Op>> {
    let mut ops = ops.to_vec();
    let events = ops
        .iter_mut()
        .filter(|op| op.key.as_deref() == Some(subscriber));
    let lists = events.filter_map(|op| match &mut op.value {
        OpValue::Events(events) => Some(events),
        _ => None,
    });
    let mut remaining = skip;
    for list in lists {
        for position in 0..list.len() {
            let RecordedEvent::Changes { at, changes } = list[position].clone() else {
                continue;
            };
            if !is_possible(mutation, list, position, &changes) {
                continue;
            }
            if remaining > 0 {
                remaining -= 1;
                continue;
            }
            apply_mutation(mutation, list, position, at, changes);
            return Some(ops);
        }
    }
    None
}

fn is_possible(
    mutation: &str,
    list: &[RecordedEvent],
    position: usize,
    changes: &[RecordedChange],
) -> bool {
    match mutation {
        "incomplete transaction" | "split transaction" => changes.len() > 1,
        "wrong value" => changes[0].value.is_some(),
        "wrong previous value" => changes[0].before.is_some(),
        "swapped transactions" => {
            matches!(list.get(position + 1), Some(RecordedEvent::Changes { .. }))
        }
        _ => true,
    }
}

fn apply_mutation(
    mutation: &str,
    list: &mut Vec<RecordedEvent>,
    position: usize,
    at: u64,
    mut changes: Vec<RecordedChange>,
) {
    match mutation {
        "missing transaction" => drop(list.remove(position)),
        "duplicate transaction" => list.insert(position, list[position].clone()),
        "incomplete transaction" => {
            changes.pop();
            list[position] = RecordedEvent::Changes { at, changes };
        }
        "split transaction" => {
            let rest = changes.split_off(1);
            list[position] = RecordedEvent::Changes { at, changes };
            list.insert(position + 1, RecordedEvent::Changes { at, changes: rest });
        }
        "wrong value" => {
            changes[0].value = changes[0].value.map(|value| value + 1_000_000_000);
            list[position] = RecordedEvent::Changes { at, changes };
        }
        "wrong previous value" => {
            changes[0].before = changes[0]
                .before
                .map(|before| Some(before.unwrap_or(0) + 1));
            list[position] = RecordedEvent::Changes { at, changes };
        }
        _ => list.swap(position, position + 1),
    }
}
