//! Measures the command `kvorum import`.

use std::io::{BufWriter, Write};
use std::path::Path;

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tempfile::NamedTempFile;
use tokio::time::Instant;

use crate::Result;
use crate::load::{self, Measurement};
use crate::servers::Servers;

/// Writes a file with one JSON object per line. `row` creates an object whose field `number` is the key.
pub fn write_file(
    records: u64,
    row: impl Fn(u64, &mut SmallRng) -> Bytes,
) -> Result<NamedTempFile> {
    let mut random = SmallRng::seed_from_u64(0);
    let file = tempfile::Builder::new()
        .prefix("kvorum-bench-")
        .suffix(".ndjson")
        .tempfile()?;
    let mut out = BufWriter::with_capacity(1 << 20, file.reopen()?);
    for number in 0..records {
        out.write_all(&row(number, &mut random))?;
        out.write_all(b"\n")?;
    }
    out.flush()?;
    Ok(file)
}

/// Imports a file with `records` lines. The command doesn't report the latency of each record, so the average
/// time per record is recorded instead.
pub async fn measure(
    servers: &Servers,
    file: &Path,
    prefix: &str,
    records: u64,
) -> Result<Measurement> {
    let began = Instant::now();
    servers
        .command(&[
            "import",
            "--key",
            "number",
            "--prefix",
            prefix,
            &file.to_string_lossy(),
        ])
        .await?;
    let mut measured = load::new_measurement()?;
    measured.took = began.elapsed();
    measured.attempts = records;
    let each_us = (measured.took.as_micros() as u64 / records.max(1)).max(1);
    measured.latencies.record_n(each_us, records)?;
    Ok(measured)
}
