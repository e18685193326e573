//! Executes actions with the command `kvorum`. Each request is a new process.

use serde_json::Value;

use super::{Action, LEASE_TTL_S, SAGA, unsupported};
use crate::Result;
use crate::data::key;
use crate::sections::wide::data::{Index, PREFIX, SMALL_BYTES, TEXT, sum, value};
use crate::sections::wide::trial::Trial;

/// The number of processes at a time.
const PROCESSES: usize = 2;
/// Pages are larger than those of the libraries, because starting a process costs more than reading a page.
const PAGE_ITEMS: &str = "500";

pub async fn execute(trial: &Trial, action: Action) -> Result<u64> {
    let run = async |arguments: &[&str]| trial.command(arguments).await;
    let lines =
        async |arguments: &[&str]| Result::<u64>::Ok(run(arguments).await?.lines().count() as u64);
    // The command fails if it can't process its item.
    let one = async |arguments: &[&str]| run(arguments).await.map(|_| 1);
    match action {
        Action::Put {
            count, value_bytes, ..
        } => {
            sum(count, PROCESSES, async |number| {
                one(&["put", &key(number), &text(number, value_bytes)]).await
            })
            .await
        }
        Action::Get {
            count,
            keys,
            at: None,
        } => {
            sum(count, PROCESSES, async |number| {
                one(&["get", &key(number % keys)]).await
            })
            .await
        }
        Action::Scan { passes, keys, at } => {
            let end = key(keys);
            let at = at.map(|at| format!("--at={at}"));
            let arguments = Vec::from_iter(
                ["scan", "--start", PREFIX, "--end", &end]
                    .into_iter()
                    .chain(at.as_deref()),
            );
            sum(passes, 1, async |_| lines(&arguments).await).await
        }
        Action::Transact { count, keys } => {
            sum(count, PROCESSES, async |nth| {
                let numbers = nth * keys..(nth + 1) * keys;
                let steps = numbers.map(|number| {
                    format!(
                        "get {0}\nput {0} {1}\n",
                        key(number),
                        text(number + 1, SMALL_BYTES)
                    )
                });
                let script = trial.path(&format!("txn-{nth}"));
                std::fs::write(&script, String::from_iter(steps))?;
                run(&["txn", &script]).await.map(|_| keys)
            })
            .await
        }
        Action::Changes { since, .. } => {
            let until = trial.position().await?.to_string();
            lines(&[
                "watch",
                "--prefix",
                PREFIX,
                "--since",
                &since.to_string(),
                "--until",
                &until,
            ])
            .await
        }
        Action::Build { index } => {
            let Index { name, kind } = index;
            let create = [
                "index",
                "create",
                name,
                "--kind",
                kind,
                "--prefix",
                PREFIX,
                "--on",
                &index.path(),
                "--wait",
            ];
            run(&create).await.map(|_| 0)
        }
        Action::Query { index, count } => {
            sum(count, PROCESSES, async |number| {
                Ok(page(trial, index, Some(number), None).await?.0)
            })
            .await
        }
        Action::Pages { index } => {
            let (mut hits, mut token) = page(trial, index, None, None).await?;
            while token.is_some() {
                let (more, next) = page(trial, index, None, token).await?;
                (hits, token) = (hits + more, next);
            }
            Ok(hits)
        }
        Action::DeleteRange => run(&["delete", "--prefix", PREFIX, "--yes"])
            .await
            .map(|_| 0),
        Action::Lease { count } => {
            sum(count, PROCESSES, async |number| {
                let lease = run(&["lease", "grant", &format!("{LEASE_TTL_S}s")]).await?;
                one(&["put", &key(number), "leased", "--lease", lease.trim()]).await
            })
            .await
        }
        Action::Revoke { lease } => {
            let id = kvorum::types::LeaseId(lease).to_string();
            run(&["lease", "revoke", &id]).await.map(|_| 0)
        }
        Action::Take { job_ms: 0, .. } => {
            let script = trial.path("take");
            std::fs::write(&script, format!("take --prefix {PREFIX}\n"))?;
            let take = async |_| Ok(run(&["txn", &script]).await?.contains(PREFIX).into());
            sum(trial.items, PROCESSES, take).await
        }
        Action::Sagas { count } => {
            sum(count, PROCESSES, async |number| {
                one(&["saga", "start", SAGA, &number.to_string(), "--wait"]).await
            })
            .await
        }
        _ => unsupported(action),
    }
}

fn text(number: u64, length: usize) -> String {
    String::from_utf8_lossy(&value(number, length)).into_owned()
}

/// Returns the number of hits in a page, and the token of the next page.
async fn page(
    trial: &Trial,
    index: Index,
    number: Option<u64>,
    token: Option<String>,
) -> Result<(u64, Option<String>)> {
    let (filter, search) = index.query(number);
    let mut arguments = vec!["--output=json", "query", index.name, "--limit", PAGE_ITEMS];
    arguments.extend(if index == TEXT {
        ["--search", &search]
    } else {
        ["--where", &filter]
    });
    arguments.extend(token.iter().flat_map(|token| ["--page-token", token]));
    let output = trial.command(&arguments).await?;
    let mut lines = output.lines();
    let summary: Value = serde_json::from_str(lines.next_back().unwrap_or_default())?;
    Ok((
        lines.count() as u64,
        summary["page_token"].as_str().map(str::to_owned),
    ))
}
