//! Compares which fields the responses of both servers have. The guide's table lists exactly the fields that differ.

use std::collections::BTreeSet;

use kvorum_temporal_server::METHODS;

use super::comparison::{Differences, compare, differences};
use super::start_single_node;

/// The server that sets a field, and `Message.field`. A name without a message stands for the field in all messages.
type ListedField = (&'static str, &'static str);

/// Temporal sets these fields depending on its load, so a run may not observe them.
const OCCASIONAL: [&str; 2] = ["poller_scaling_decision", "backlog_count_hint"];

fn listed_fields() -> BTreeSet<ListedField> {
    let reference = include_str!("../../../docs/reference/temporal-api.md");
    let (_, table) = reference.split_once("\n| Set only by ").expect("the table");
    let rows = table.lines().skip(2).take_while(|line| !line.is_empty());
    rows.flat_map(|row| {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        let server = cells[1];
        let fields = cells[2];
        fields
            .split('`')
            .skip(1)
            .step_by(2)
            .map(move |field| (server, field))
    })
    .collect()
}

/// Removes the differences that are listed, and returns their entries. The contents of a missing message are also removed.
fn remove_listed(found: &mut Differences, listed: &BTreeSet<ListedField>) -> BTreeSet<ListedField> {
    let paths = BTreeSet::from_iter(found.keys().cloned());
    let mut seen = BTreeSet::new();
    found.retain(|path, [temporal, _]| {
        if path
            .match_indices(' ')
            .any(|(end, _)| paths.contains(&path[..end]))
        {
            return false;
        }
        let setter = if temporal.is_some() {
            "Temporal"
        } else {
            "kvorum"
        };
        let is_last = |field: &str| {
            path.strip_suffix(field)
                .is_some_and(|rest| rest.ends_with([' ', '.']))
        };
        let entry = listed
            .iter()
            .copied()
            .find(|(server, field)| *server == setter && is_last(field));
        seen.extend(entry);
        entry.is_none()
    });
    seen
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a real peer: run scripts/test --full"]
async fn the_responses_of_all_calls_have_the_same_fields_as_with_temporal() {
    let listed = listed_fields();
    let mut seen = BTreeSet::new();
    let observed = compare("fields.py", &start_single_node().await, |found| {
        seen.extend(remove_listed(found, &listed))
    })
    .await;
    let outdated = Vec::from_iter(
        listed
            .difference(&seen)
            .filter(|(_, field)| !OCCASIONAL.contains(field)),
    );
    assert!(
        outdated.is_empty(),
        "the guide lists {outdated:?}, but both servers agree"
    );
    let names = METHODS
        .iter()
        .filter_map(|method| method.path.rsplit('/').next());
    let untested =
        Vec::from_iter(names.filter(|name| !observed.contains(&format!(": {name} 1 = \"OK\""))));
    assert!(
        untested.is_empty(),
        "fields.py has no successful call of {untested:?}"
    );
}

#[test]
fn a_listed_field_excuses_only_its_own_absence_from_one_server() {
    let listed = BTreeSet::from([("Temporal", "A.b")]);
    let mut found = differences(
        "1 A.b\n1 A.b B.c\n2 A.b\n2 A.b B.c\n3 OtherA.b",
        "2 A.b\n4 A.b",
    );
    assert_eq!(remove_listed(&mut found, &listed), listed);
    assert_eq!(
        Vec::from_iter(found.keys()),
        ["2 A.b B.c", "3 OtherA.b", "4 A.b"]
    );
}
