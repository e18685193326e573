//! The expected rows and query results at each timestamp.

use std::collections::{BTreeMap, HashMap};

use super::collect::{IndexOps, ObservedTxn, Writes};
use super::documents::{self, BY_NAME, BY_TAG, BY_WORDS};
use super::{BY_TEAM, COUNT_BY_TEAM, Findings, UNWRITTEN, team};
use crate::check::show;
use crate::history::ClientCall;

pub(super) struct CommittedTxn<'a> {
    /// The client's operation. `None` if the changelog subscriber received the transaction, but no client
    /// executed it.
    pub call: Option<ClientCall<'a>>,
    pub writes: Writes<'a>,
}

/// Returns all committed transactions, by commit timestamp. A transaction counts as committed if it was
/// acknowledged, or if the changelog subscriber received it.
pub(super) fn commits<'a>(
    collected: &IndexOps<'a>,
    findings: &mut Findings,
) -> BTreeMap<u64, CommittedTxn<'a>> {
    let mut commits: BTreeMap<u64, CommittedTxn<'a>> = BTreeMap::new();
    for (at, call, writes) in collected
        .acknowledged
        .iter()
        .filter(|(.., writes)| !writes.is_empty())
    {
        let commit = CommittedTxn {
            call: Some(*call),
            writes: writes.clone(),
        };
        if let Some(other) = commits.insert(*at, commit).and_then(|other| other.call) {
            findings.caveat(format!(
                "Two transactions were acknowledged with the same timestamp: {} and {}.",
                show::call(&other),
                show::call(call)
            ));
        }
    }
    let by_value: HashMap<(&str, i64), ClientCall<'a>> = collected
        .open
        .iter()
        .flat_map(|(call, writes)| {
            writes
                .iter()
                .filter_map(|(key, value)| Some(((*key, (*value)?), *call)))
        })
        .collect();
    for (at, observed) in &collected.observed {
        if commits.contains_key(at) {
            continue;
        }
        let writes: Writes<'a> = observed
            .changes
            .iter()
            .map(|changed| (changed.key.as_str(), changed.value))
            .collect();
        let values = writes
            .iter()
            .filter_map(|(key, value)| Some((*key, (*value)?)));
        let by_values = values
            .filter_map(|value| by_value.get(&value).copied())
            .next();
        let call = by_values.or_else(|| removal(collected, &writes));
        if call.is_none() {
            unwritten(*at, observed, findings);
        }
        commits.insert(*at, CommittedTxn { call, writes });
    }
    commits
}

/// Finds a transaction with an unknown outcome that may have deleted these rows. It must contain only
/// deletes, and must delete at least these rows.
fn removal<'a>(collected: &IndexOps<'a>, deleted: &Writes<'_>) -> Option<ClientCall<'a>> {
    let is_removal = |writes: &Writes<'_>| writes.values().all(Option::is_none);
    if !is_removal(deleted) {
        return None;
    }
    let mut open = collected.open.iter();
    let found = open.find(|(_, writes)| {
        is_removal(writes) && deleted.keys().all(|key| writes.contains_key(key))
    });
    found.map(|(call, _)| *call)
}

fn unwritten(at: u64, observed: &ObservedTxn<'_>, findings: &mut Findings) {
    findings.anomaly(UNWRITTEN, || {
        let text = format!(
            "[{}] The subscriber received {}.\nNo transaction was acknowledged with this timestamp, and none \
             of unknown outcome makes these changes.",
            observed.call.invoke.index,
            show::changes(at, observed.changes)
        );
        (observed.call.indexes(), text)
    });
}

/// A list of versions, each with the timestamp at which it became valid.
type VersionList<T> = Vec<(u64, T)>;

/// The current rows, and all versions of each row and of each team's count and sum. Transactions must be
/// applied in timestamp order.
#[derive(Default)]
pub(super) struct IndexModel<'a> {
    pub now: BTreeMap<&'a str, i64>,
    rows: HashMap<&'a str, VersionList<Option<i64>>>,
    /// For each team, the number of its rows and the sum of their values.
    teams: BTreeMap<i64, VersionList<(i64, i64)>>,
}

impl<'a> IndexModel<'a> {
    pub fn apply(&mut self, at: u64, writes: &Writes<'a>) {
        for (key, value) in writes {
            let before = match value {
                Some(value) => self.now.insert(key, *value),
                None => self.now.remove(key),
            };
            self.rows.entry(key).or_default().push((at, *value));
            for (value, by) in [(before, -1), (*value, 1)] {
                if let Some((value, team)) = value.and_then(|value| Some((value, team(value)?))) {
                    let versions = self.teams.entry(team).or_default();
                    let (count, sum) = versions.last().map_or((0, 0), |(_, last)| *last);
                    versions.push((at, (count + by, sum + by * value)));
                }
            }
        }
    }

    /// Returns the expected results of a query, in the order of the index.
    pub fn found(&self, index: &str, group: Option<i64>) -> Vec<(String, i64)> {
        if matches!(index, BY_TAG | BY_NAME | BY_WORDS) {
            return documents::results(index, group, &self.now);
        }
        let is_requested = |team: i64| group.is_none_or(|group| group == team);
        if index == BY_TEAM {
            let mut found: Vec<(i64, i64, &str)> = self
                .now
                .iter()
                .filter_map(|(key, value)| Some((team(*value)?, *value, *key)))
                .filter(|(team, ..)| is_requested(*team))
                .collect();
            found.sort_unstable();
            return found
                .into_iter()
                .map(|(_, value, key)| (key.to_owned(), value))
                .collect();
        }
        let teams = self.teams.iter().filter(|(team, _)| is_requested(**team));
        let last =
            teams.filter_map(|(team, versions)| Some((team, of_team(index, versions.last()?.1)?)));
        last.map(|(team, number)| (team.to_string(), number))
            .collect()
    }

    /// Returns the last timestamp, up to `until`, at which a query's result became outdated. `returned` is
    /// the result for `name`, which is a team or the key of a row.
    pub fn last_valid_until(
        &self,
        index: &str,
        group: Option<i64>,
        name: &str,
        returned: Option<i64>,
        until: u64,
    ) -> Option<u64> {
        let versions: VersionList<Option<i64>> = match index {
            BY_TEAM => {
                let is_requested = |value: &i64| {
                    team(*value).is_some_and(|team| group.is_none_or(|group| group == team))
                };
                let versions = self.rows.get(name)?.iter();
                versions
                    .map(|(at, value)| (*at, value.filter(is_requested)))
                    .collect()
            }
            _ => {
                let versions = self.teams.get(&name.parse().ok()?)?.iter();
                versions
                    .map(|(at, version)| (*at, of_team(index, *version)))
                    .collect()
            }
        };
        // `before` starts as `None`, because there are no rows at first. If several versions have the same
        // timestamp, only the last one counts, because no query can see the others.
        let mut before = None;
        let mut last_valid_until = None;
        for (position, (at, version)) in versions
            .iter()
            .enumerate()
            .filter(|(_, (at, _))| *at <= until)
        {
            if versions
                .get(position + 1)
                .is_some_and(|(next, _)| next == at)
            {
                continue;
            }
            if before == returned && *version != returned {
                last_valid_until = Some(*at);
            }
            before = *version;
        }
        last_valid_until
    }
}

/// Returns the count or the sum of a team, depending on the index. Returns `None` if the team has no rows.
fn of_team(index: &str, (count, sum): (i64, i64)) -> Option<i64> {
    let number = if index == COUNT_BY_TEAM { count } else { sum };
    (count > 0).then_some(number)
}
