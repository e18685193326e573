//! Checks which commands must succeed before a commit is reported to the client. Also checks that no sequence
//! of events causes a panic or an inconsistent result.

use proptest::prelude::*;

use crate::{
    CallId, Coordinator, LockResolver, Recovery, TxnAction, TxnCommit, TxnEvent, TxnResult,
};
use kvorum_types::{
    AbortReason, CommitWindow, KeyRange, Lock, Outcome, Refusal, Timestamp, TxnCommand, TxnId,
    TxnOutcome, TxnPart, TxnStatus, TxnWrite,
};

fn shards(at: &[&'static str]) -> Vec<KeyRange> {
    let starts = std::iter::once("").chain(at.iter().copied());
    let ends = at.iter().map(|key| Some((*key).into())).chain([None]);
    starts
        .zip(ends)
        .map(|(start, end)| KeyRange::new(start, end))
        .collect()
}

fn commit(reads: &[&'static str], ranges: Vec<KeyRange>, writes: &[&'static str]) -> TxnCommit {
    let put = |key: &&'static str| TxnWrite::put((*key).into(), "v".into());
    let part = TxnPart {
        reads: reads.iter().map(|key| (*key).into()).collect(),
        ranges,
        writes: writes.iter().map(put).collect(),
        ..TxnPart::default()
    };
    TxnCommit {
        id: TxnId {
            seen_ts: Timestamp(10),
            unique: 1,
        },
        part,
    }
    .normalise()
    .expect("valid")
}

fn sent(actions: &[TxnAction]) -> Vec<(CallId, TxnCommand)> {
    let command = |action: &TxnAction| match action {
        TxnAction::Send { call, command, .. } => Some((*call, command.clone())),
        _ => None,
    };
    actions.iter().filter_map(command).collect()
}

/// Returns the commands that are sent before the commit is reported to the client, if every command succeeds.
fn sent_before_acknowledgement(commit: TxnCommit, shards: &[KeyRange]) -> Vec<TxnCommand> {
    let (mut coordinator, mut actions) = Coordinator::start(commit, shards);
    let mut all = Vec::new();
    let mut time = 20;
    loop {
        let acknowledged = actions
            .iter()
            .position(|action| matches!(action, TxnAction::Acknowledge(_)));
        let before = sent(&actions[..acknowledged.unwrap_or(actions.len())]);
        all.extend(before.iter().map(|(_, command)| command.clone()));
        if acknowledged.is_some() {
            return all;
        }

        actions.clear();
        for (call, command) in before {
            time += 1;
            let ts = Timestamp(time);
            let outcome = match command {
                TxnCommand::Prepare { .. } => TxnOutcome::Prepared(CommitWindow::since(ts)),
                _ => TxnOutcome::Committed { commit_ts: ts },
            };
            coordinator.handle(
                TxnEvent::Outcome {
                    call,
                    outcome: Outcome::Txn(outcome),
                },
                &mut actions,
            );
        }
        assert!(!actions.is_empty(), "the commit makes progress");
    }
}

#[test]
fn each_shard_receives_one_command_before_the_acknowledgement() {
    let three = shards(&["h", "p"]);
    let small = || commit(&["c", "k"], vec![], &["a", "j", "z"]);
    assert_eq!(
        sent_before_acknowledgement(small(), &three).len(),
        3,
        "one prepare to each shard"
    );
    let all = sent_before_acknowledgement(small(), &three);
    assert!(
        all.iter()
            .all(|command| matches!(command, TxnCommand::Prepare { .. }))
    );
    assert_eq!(
        sent_before_acknowledgement(small(), &shards(&[])).len(),
        1,
        "one shard: one command"
    );

    let last =
        sent_before_acknowledgement(commit(&["k"], shards(&["x"])[1..].into(), &["a"]), &three);
    assert!(matches!(
        last[..],
        [
            TxnCommand::Prepare { .. },
            TxnCommand::Prepare { .. },
            TxnCommand::CommitPrimary { .. }
        ]
    ));
}

#[test]
fn a_retry_that_finds_the_commit_while_locking_its_deletions_finishes_all_shards() {
    let mut commit = commit(&[], vec![], &["a", "z"]);
    commit.part.deletions = vec![KeyRange::prefix("j")];
    let (mut coordinator, first) = Coordinator::start(commit, &shards(&["h", "p"]));
    let outcome = Outcome::Txn(TxnOutcome::Committed {
        commit_ts: Timestamp(20),
    });
    let mut actions = Vec::new();
    coordinator.handle(
        TxnEvent::Outcome {
            call: sent(&first)[0].0,
            outcome,
        },
        &mut actions,
    );
    let resolutions = sent(&actions);
    for key in ["j", "z"] {
        let mut spans = resolutions.iter().flat_map(|(_, command)| command.spans());
        assert!(
            spans.any(|span| span.contains(key.as_bytes())),
            "{key} would stay locked without a record"
        );
    }
}

fn ts() -> impl Strategy<Value = Timestamp> {
    (20..30u64).prop_map(Timestamp)
}

fn outcome() -> impl Strategy<Value = Outcome> {
    let listed = || vec!["a".into(), "j".into()];
    let done = prop_oneof![
        4 => ts().prop_map(|prepare_ts| TxnOutcome::Prepared(CommitWindow::since(prepare_ts))),
        2 => ts().prop_map(|commit_ts| TxnOutcome::Committed { commit_ts }),
        2 => (ts(), prop::sample::select(shards(&["c", "h"])))
            .prop_map(|(commit_ts, covered)| TxnOutcome::Decided { commit_ts, covered }),
        2 => ts().prop_map(|prepare_ts| TxnOutcome::StillLocked(CommitWindow::since(prepare_ts))),
        2 => prop::sample::select(shards(&["c", "h", "p"]))
            .prop_map(|covered| TxnOutcome::LocksResolved { covered }),
        5 => prop::sample::select(vec![
            TxnOutcome::Aborted { reason: AbortReason::RolledBack },
            TxnOutcome::AbortedLate,
            TxnOutcome::StillStaging { listed: listed() },
            TxnOutcome::RollbackMarkerWritten,
            TxnOutcome::NotPrepared,
            TxnOutcome::Forgotten,
        ]),
    ];
    let lock = || Lock {
        key: "a".into(),
        txn: TxnId {
            seen_ts: Timestamp(1),
            unique: 2,
        },
        primary: "a".into(),
        prepare_ts: Timestamp(2),
    };
    let refused = prop::sample::select(vec![
        Refusal::OutOfRange,
        Refusal::TooOld { age_ms: 1 },
        Refusal::FutureId {
            seen_ts: Timestamp(10),
        },
        Refusal::Locked(lock()),
    ]);
    prop_oneof![4 => done.prop_map(Outcome::Txn), 1 => refused.prop_map(Outcome::Refused)]
}

fn event() -> impl Strategy<Value = TxnEvent> {
    let call = || 0..14u32;
    let spans = prop_oneof![Just(Vec::new()), Just(shards(&["c", "p"]))];
    let status = prop_oneof![
        Just(TxnStatus::Missing),
        Just(TxnStatus::Aborted),
        Just(TxnStatus::Staging {
            listed: vec!["a".into(), "j".into()]
        }),
        (ts(), spans).prop_map(|(commit_ts, spans)| TxnStatus::Committed { commit_ts, spans }),
    ];
    prop_oneof![
        10 => (call(), outcome()).prop_map(|(call, outcome)| TxnEvent::Outcome { call, outcome }),
        3 => (call(), status).prop_map(|(call, status)| TxnEvent::Status { call, status }),
        3 => (call(), prop::option::of(ts()))
            .prop_map(|(call, prepare_ts)| TxnEvent::LockStatus { call, window: prepare_ts.map(kvorum_types::CommitWindow::since) }),
        1 => call().prop_map(|call| TxnEvent::Failed { call }),
        1 => (call(), prop::sample::select(vec![vec![], vec!["c", "h", "p"], vec!["j"]]))
            .prop_map(|(call, at)| TxnEvent::Moved { call, shards: shards(&at) }),
        1 => Just(TxnEvent::Resend),
        1 => Just(TxnEvent::GiveUp),
    ]
}

fn check_actions(actions: &[TxnAction]) -> Result<(), TestCaseError> {
    let acknowledged = actions
        .iter()
        .filter(|action| matches!(action, TxnAction::Acknowledge(_)))
        .count();
    prop_assert!(acknowledged <= 1);
    if let Some(end) = actions.iter().position(|action| *action == TxnAction::Done) {
        prop_assert_eq!(end + 1, actions.len());
    }
    Ok(())
}

proptest! {
    #[test]
    fn any_sequence_of_events_is_handled(
        events in prop::collection::vec(event(), 0..60),
        at in prop::sample::select(vec![vec![], vec!["h"], vec!["h", "p"]]),
        primary_last in any::<bool>(),
    ) {
        let ranges = if primary_last { shards(&["x"])[1..].into() } else { vec![] };
        let commit = commit(&["c"], ranges, &["a", "j", "z"]);
        let (mut coordinator, mut actions) = Coordinator::start(commit, &shards(&at));
        let mut decided = None;
        for event in events.clone() {
            let aborts = matches!(
                &event,
                TxnEvent::Outcome {
                    outcome: Outcome::Txn(TxnOutcome::Aborted { .. } | TxnOutcome::AbortedLate),
                    ..
                }
            );
            let before = actions.len();
            coordinator.handle(event, &mut actions);
            for action in &actions[before..] {
                match action {
                    TxnAction::Acknowledge(TxnResult::Aborted { .. }) if at.len() == 2 => {
                        prop_assert!(aborts, "only the primary's answer aborts a commit over several shards");
                    }
                    TxnAction::Send { command: TxnCommand::ResolveLocks { decision, .. }, .. } => {
                        prop_assert_eq!(*decided.get_or_insert(*decision), *decision, "one decision");
                    }
                    _ => {}
                }
            }
        }
        check_actions(&actions)?;

        let txn = TxnId { seen_ts: Timestamp(10), unique: 1 };
        let lock = Lock { key: "z".into(), txn, primary: "a".into(), prepare_ts: Timestamp(20) };
        let (mut recovery, mut actions) = Recovery::start(&lock, &shards(&at));
        for event in &events { recovery.handle(event.clone(), &mut actions); }
        check_actions(&actions)?;
        let (mut resolver, mut actions) = LockResolver::start(&lock, Timestamp(50));
        let answers = events.iter().filter_map(|event| resolver.handle(event.clone(), &mut actions)).count();
        prop_assert!(answers <= 1);
        prop_assert!(sent(&actions).is_empty(), "readers do not write");
    }
}
