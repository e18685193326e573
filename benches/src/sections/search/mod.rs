//! Compares a text index on one node with SQLite's FTS5, on the descriptions of Debian's packages.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use kvorum::Client;
use kvorum::client::{Batch, Freshness, IndexKind, IndexSpec};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use serde::Deserialize;
use serde_json::json;
use tokio::process::Command;
use tokio::time::Instant;

use crate::Result;
use crate::metrics::{SEARCH_BUILD_RATIO, SEARCH_SIZE_RATIO, SEARCH_TIME_RATIO};
use crate::options::BenchOptions;
use crate::report::{Results, median};
use crate::servers::{ServerSetup, Servers};

const INDEX: &str = "packages";
const SEARCHES: usize = 300;
const BATCH_ROWS: usize = 1_000;
/// For each of the [`SearchCosts::figures`]: the names for kvorum, for FTS5, and for their ratio.
const METRICS: [[&str; 3]; 4] = [
    [
        "CPU time of the build, s",
        "FTS5: CPU time of the build, s",
        SEARCH_BUILD_RATIO,
    ],
    [
        "size of the index, MiB",
        "FTS5: size of the index, MiB",
        SEARCH_SIZE_RATIO,
    ],
    [
        "median time of a search, ms",
        "FTS5: median time of a search, ms",
        SEARCH_TIME_RATIO,
    ],
    [
        "mean time of a search, ms",
        "FTS5: mean time of a search, ms",
        "mean time of a search, ratio to FTS5",
    ],
];

/// A key, a title and a body.
type Description<'t> = (String, &'t str, &'t str);

#[derive(Deserialize)]
struct SearchCosts {
    build_cpu_s: f64,
    size_bytes: u64,
    search_ms: Vec<f64>,
}

impl SearchCosts {
    fn figures(&self) -> [f64; 4] {
        let median_ms = median(self.search_ms.iter().copied()).unwrap_or(f64::NAN);
        let mean_ms = self.search_ms.iter().sum::<f64>() / self.search_ms.len() as f64;
        [
            self.build_cpu_s,
            self.size_bytes as f64 / f64::from(1 << 20),
            median_ms,
            mean_ms,
        ]
    }
}

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let Some(path) = &options.descriptions else {
        return Ok(());
    };
    let text = fs::read_to_string(path)
        .map_err(|error| format!("can't read {}: {error}", path.display()))?;
    let rows = descriptions(&text);
    let searches = searches(&rows);
    if searches.is_empty() {
        return Err(format!(
            "{} has no descriptions: expected Debian's Translation-en",
            path.display()
        )
        .into());
    }
    for round in 1..=options.rounds() {
        eprintln!(
            "round {round} of {}: {} descriptions",
            options.rounds(),
            rows.len()
        );
        let own = measure_kvorum(options, &rows, &searches).await?.figures();
        let other = measure_fts5(&rows, &searches).await?.figures();
        for ((names, own), other) in METRICS.into_iter().zip(own).zip(other) {
            for (name, value) in names.into_iter().zip([own, other, own / other]) {
                results.add_metric(name, value);
            }
        }
    }
    Ok(())
}

fn descriptions(text: &str) -> Vec<Description<'_>> {
    let mut counts = BTreeMap::<&str, u32>::new();
    let rows = text.split("\n\n").filter_map(|paragraph| {
        let (name, rest) = paragraph.strip_prefix("Package: ")?.split_once('\n')?;
        let (_, description) = rest.split_once("Description-en: ")?;
        let (title, body) = description.split_once('\n').unwrap_or((description, ""));
        // A package can have several descriptions.
        let count = counts.entry(name).or_default();
        *count += 1;
        Some((format!("package/{name}/{count}"), title, body))
    });
    rows.collect()
}

/// Returns searches for two random words from the title of a random package.
fn searches(rows: &[Description<'_>]) -> Vec<String> {
    let mut random = SmallRng::seed_from_u64(1);
    let mut titles: Vec<String> = rows
        .iter()
        .map(|(_, title, _)| title.to_ascii_lowercase())
        .collect();
    titles.shuffle(&mut random);
    let searches = titles.iter().filter_map(|title| {
        let words = title
            .split_whitespace()
            .filter(|word| word.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        let mut words = Vec::from_iter(BTreeSet::from_iter(words));
        words.shuffle(&mut random);
        Some(words.get(..2)?.join(" "))
    });
    searches.take(SEARCHES).collect()
}

async fn measure_kvorum(
    options: &BenchOptions,
    rows: &[Description<'_>],
    searches: &[String],
) -> Result<SearchCosts> {
    let mut servers = Servers::kvorum(&options.kvorum, ServerSetup::new(1, 1)).await?;
    let client = connect(&servers).await?;
    for chunk in rows.chunks(BATCH_ROWS) {
        let batch = chunk
            .iter()
            .fold(Batch::new(), |batch, (key, title, body)| {
                batch.then_put(key, json!({ "title": title, "body": body }).to_string())
            });
        client.batch(batch).await?;
    }
    let (_, rows_bytes) = servers.flush_and_restart().await?;
    let client = connect(&servers).await?;
    let cpu_before = servers.cpu_time()?;
    client
        .indexes()
        .ensure(
            IndexSpec::new(INDEX, IndexKind::Text)
                .prefix("package/")
                .on("$.title")
                .on("$.body"),
        )
        .await?;
    let (cpu_after, all_bytes) = servers.flush_and_restart().await?;
    let client = connect(&servers).await?;
    let mut search_ms = Vec::new();
    // The first pass fills the cache.
    for text in searches.iter().chain(searches) {
        let began = Instant::now();
        if client
            .query(INDEX)
            .search(text)
            .freshness(Freshness::OwnWrites)
            .limit(10)
            .page()
            .await?
            .items
            .is_empty()
        {
            return Err(format!("the search for {text:?} has found nothing").into());
        }
        search_ms.push(1000.0 * began.elapsed().as_secs_f64());
    }
    Ok(SearchCosts {
        build_cpu_s: (cpu_after - cpu_before).as_secs_f64(),
        size_bytes: all_bytes
            .checked_sub(rows_bytes)
            .ok_or("the store has shrunk during the build")?,
        search_ms: search_ms.split_off(searches.len()),
    })
}

async fn connect(servers: &Servers) -> Result<Client> {
    let builder = Client::builder().endpoints(servers.endpoints.iter().cloned());
    let client = builder.deadline(Duration::from_secs(120)).connect().await?;
    client.timestamp().await?;
    Ok(client)
}

async fn measure_fts5(rows: &[Description<'_>], searches: &[String]) -> Result<SearchCosts> {
    let dir = tempfile::tempdir()?;
    fs::write(
        dir.path().join("input.json"),
        serde_json::to_vec(&(rows, searches))?,
    )?;
    let mut python = Command::new("python3");
    let output = python
        .args(["-c", include_str!("fts5.py")])
        .current_dir(&dir)
        .kill_on_drop(true)
        .output()
        .await?;
    if !output.status.success() {
        return Err(format!(
            "can't measure FTS5: {}",
            String::from_utf8_lossy(&output.stderr)
        )
        .into());
    }
    Ok(serde_json::from_slice(&output.stdout)?)
}
