//! Measures how long the simulation takes to find injected bugs.

use anstream::println;
use indicatif::ProgressBar;
use kvorum_jepsen::check::Validity;
use kvorum_jepsen::run::bugs::BugCase;
use kvorum_sim::report::table;
use kvorum_sim::summary::SeedRequest;
use serde::Serialize;

use crate::process;

/// The number of searches for each bug. The median is reported.
const SEARCHES: u64 = 5;
const MAX_SEEDS_PER_SEARCH: u64 = 100;

#[derive(Serialize)]
struct BugDiscovery {
    seed: u64,
    seeds_tried: u64,
    cpu_s: f64,
    anomalies: Vec<String>,
}

/// Prints the result for each bug. Returns `Invalid` if a search has failed.
pub async fn search_all(
    cases: &[BugCase],
    start: u64,
    is_json: bool,
    bar: &ProgressBar,
) -> Result<Validity, String> {
    let mut rows = table(&["Bug", "CPU time", "Seeds tried", "Seed", "Anomalies"]);
    let mut validity = Validity::Valid;
    bar.set_length(cases.len() as u64);
    for case in cases {
        bar.set_message(case.bug);
        let found = median_search(case, start).await?;
        if is_json {
            bar.suspend(|| println!("{}", serde_json::json!({ "bug": case.bug, "found": found })));
        }
        if let Some(BugDiscovery {
            seed,
            seeds_tried,
            cpu_s,
            anomalies,
        }) = found
        {
            rows.add_row([
                case.bug,
                &format!("{cpu_s:.1} s"),
                &seeds_tried.to_string(),
                &seed.to_string(),
                &anomalies.join(", "),
            ]);
        } else {
            rows.add_row([case.bug, "NOT FOUND"]);
            validity = Validity::Invalid;
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    if !is_json {
        println!(
            "{rows}\n\nEach row is the median of {SEARCHES} searches. To see a run: scripts/sim --seed SEED --bug BUG"
        );
    }
    Ok(validity)
}

async fn median_search(case: &BugCase, start: u64) -> Result<Option<BugDiscovery>, String> {
    let mut found = Vec::new();
    for number in 0..SEARCHES {
        let Some(one) = search(case, start.wrapping_add(number * MAX_SEEDS_PER_SEARCH)).await?
        else {
            return Ok(None);
        };
        found.push(one);
    }
    found.sort_by(|one, other| one.cpu_s.total_cmp(&other.cpu_s));
    Ok(found.into_iter().nth(SEARCHES as usize / 2))
}

/// Tries one seed after the other, until a run has an anomaly that proves the bug.
async fn search(case: &BugCase, start: u64) -> Result<Option<BugDiscovery>, String> {
    let mut cpu_s = 0.0;
    for tried in 0..MAX_SEEDS_PER_SEARCH {
        let seed = start.wrapping_add(tried);
        let summary = process::run(&SeedRequest {
            seed,
            bug: Some(case.bug.into()),
            ..SeedRequest::default()
        })
        .await?;
        cpu_s += summary.cpu_s;
        let anomalies: Vec<_> = summary
            .anomalies
            .into_keys()
            .filter(|name| case.shown_by.contains(&&**name))
            .collect();
        if !anomalies.is_empty() {
            return Ok(Some(BugDiscovery {
                seed,
                seeds_tried: tried + 1,
                cpu_s,
                anomalies,
            }));
        }
    }
    Ok(None)
}
