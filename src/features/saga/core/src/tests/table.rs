//! Tests of the transition table of tasks.

use std::fmt::Write as _;

use crate::{RetryPolicy, TaskEvent as E, TaskStatus as S, backoff_ms, next_status};

fn table() -> String {
    let mut out = format!("{:<13}", "");
    for status in S::ALL {
        write!(out, "{:<10}", status.name()).expect("writes to a string");
    }
    for event in E::ALL {
        write!(out, "\n{:<13}", event.name()).expect("writes to a string");
        for status in S::ALL {
            let next = next_status(status, event).map_or("-", S::name);
            write!(out, "{next:<10}").expect("writes to a string");
        }
    }
    out.lines()
        .map(str::trim_end)
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn the_whole_table() {
    insta::assert_snapshot!(table(), @r##"
                 idle      ready     running   backoff   done      failed    withdrawn
    schedule     ready     -         -         -         -         -         -
    dispatch     -         running   -         -         -         -         -
    return       -         -         ready     -         -         -         -
    complete     -         -         done      -         -         -         -
    fail attempt -         -         backoff   -         -         -         -
    fail         -         failed    failed    failed    -         -         -
    end backoff  -         -         -         ready     -         -         -
    withdraw     withdrawn withdrawn withdrawn withdrawn -         -         -
    retry        -         -         -         ready     -         ready     -
    resolve      -         -         -         -         -         done      -
    reset        idle      -         -         -         idle      idle      idle
    "##);
}

fn transitions() -> impl Iterator<Item = (S, E, S)> {
    let all = S::ALL
        .into_iter()
        .flat_map(|status| E::ALL.into_iter().map(move |event| (status, event)));
    all.filter_map(|(status, event)| next_status(status, event).map(|next| (status, event, next)))
}

#[test]
fn invariants_of_the_table() {
    for (status, event, next) in transitions() {
        let shown = format!("{status:?} {event:?} {next:?}");
        assert!(
            status != S::Done || event == E::Reset,
            "only a reset changes a task that is done: {shown}"
        );
        assert!(
            status != S::Withdrawn || event == E::Reset,
            "only a reset changes a withdrawn task: {shown}"
        );
        assert!(
            status != S::Running
                || !matches!(event, E::EndBackoff | E::Retry | E::Schedule | E::Reset),
            "{shown}"
        );
        assert_eq!(
            next == S::Running,
            event == E::Dispatch,
            "a task only starts by a dispatch: {shown}"
        );
        assert!(
            event != E::Dispatch || status == S::Ready,
            "only ready tasks are dispatched: {shown}"
        );
        assert_eq!(
            next == S::Done,
            matches!(event, E::Complete | E::Resolve),
            "{shown}"
        );
        assert!(
            event != E::Complete || status == S::Running,
            "only running tasks complete: {shown}"
        );
        assert!(
            event != E::Resolve || status == S::Failed,
            "only failed tasks are resolved: {shown}"
        );
        assert_eq!(next == S::Failed, event == E::Fail, "{shown}");
        assert_eq!(next == S::Backoff, event == E::FailAttempt, "{shown}");
        assert_eq!(next == S::Withdrawn, event == E::Withdraw, "{shown}");
        assert!(next != S::Idle || event == E::Reset, "{shown}");
        assert!(
            event != E::Reset || !matches!(status, S::Ready | S::Running | S::Backoff),
            "{shown}"
        );
    }
}

#[test]
fn every_status_leads_to_ready_and_done() {
    for from in S::ALL {
        let mut reached = vec![from];
        let mut at = 0;
        while let Some(status) = reached.get(at).copied() {
            at += 1;
            for (_, _, next) in transitions().filter(|(before, _, _)| *before == status) {
                if !reached.contains(&next) {
                    reached.push(next);
                }
            }
        }
        assert!(
            reached.contains(&S::Done) && reached.contains(&S::Ready),
            "{from:?}"
        );
    }
}

#[test]
fn backoffs_grow_up_to_the_maximum() {
    let retry = |initial_ms, factor_percent, max_ms| RetryPolicy {
        initial_ms,
        factor_percent,
        max_ms,
        ..RetryPolicy::default()
    };
    let longest =
        |retry: &RetryPolicy, attempt| (0..500).map(|salt| backoff_ms(retry, attempt, salt)).max();
    let shown = |retry: &RetryPolicy| {
        (1..9)
            .map(|n| longest(retry, n).expect("500 backoffs"))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        shown(&retry(1_000, 200, 9_000)),
        [1_000, 2_000, 4_000, 8_000, 9_000, 9_000, 9_000, 9_000]
    );
    assert_eq!(shown(&retry(10, 100, 9_000)), [10; 8]);
    assert_eq!(shown(&retry(500, 200, 100)), [100; 8]);
    // The backoff grows by at least 1 ms, although 1 ms times 1.01 is rounded to 1 ms.
    assert_eq!(shown(&retry(1, 101, 5)), [1, 2, 3, 4, 5, 5, 5, 5]);
    assert_eq!(shown(&retry(1, 150, 5)), [1, 2, 3, 4, 5, 5, 5, 5]);
    assert_eq!(longest(&retry(1, 101, 1_000), u32::MAX), Some(1_000));
    assert_eq!(
        longest(&retry(u64::MAX, 100_000, u64::MAX), 3).map(|ms| ms > u64::MAX / 2),
        Some(true)
    );
}

#[test]
fn jitter_shortens_backoffs_by_up_to_a_fifth() {
    for initial_ms in [1, 2, 4, 5, 1_000] {
        let retry = RetryPolicy {
            initial_ms,
            ..RetryPolicy::default()
        };
        let all: Vec<u64> = (0..2_000).map(|salt| backoff_ms(&retry, 1, salt)).collect();
        let least = all.iter().min().copied();
        let most = all.iter().max().copied();
        assert_eq!(
            (least, most),
            (Some((initial_ms - initial_ms / 5).max(1)), Some(initial_ms))
        );
    }
}
