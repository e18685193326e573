//! The uploads of a file service, with and without an audit trail or a quota.

use futures::future::try_join_all;
use kvorum::client::{IndexKind, IndexSpec, Txn};

use super::super::trial::{Sample, Trial};
use crate::Result;

const WRITERS: u64 = 8;
const FILE: &str = r#"{"owner":"ada","size":1000}"#;

/// What each upload does in addition to creating its file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Addition {
    Nothing,
    /// Writes a row that an index orders by its commit timestamp.
    AuditTrail,
    /// Adds to a counter with a maximum, which all writers share.
    Quota,
}

/// Runs transactions that create a file unless it exists.
pub async fn run(trial: &Trial, addition: Addition) -> Result<Sample> {
    let client = &trial.client;
    if addition == Addition::AuditTrail {
        let spec = IndexSpec::new("trail", IndexKind::Value).prefix("bench/audit/");
        client
            .indexes()
            .ensure(spec.on("tenant=key-part:0").on("commit-ts"))
            .await?;
    }
    // A new cluster accepts bounds only after it has raised its version.
    client
        .transact(async |txn| txn.add_within("bench/used/acme", 0, 0..))
        .await?;

    let upload = |txn: Txn, number: u64| async move {
        let file = format!("bench/files/acme/{number}");
        if txn.get(&file).await?.is_some() {
            return Ok(0);
        }
        txn.put(file, FILE)?;
        match addition {
            Addition::Nothing => {}
            Addition::AuditTrail => txn.put(format!("bench/audit/acme/{number}"), FILE)?,
            Addition::Quota => txn.add_within("bench/used/acme", 1000, ..=1 << 40)?,
        }
        Ok(1)
    };
    let write = async |writer: u64| {
        let mut created = 0;
        for number in (writer..trial.items).step_by(WRITERS as usize) {
            created += client.transact(|txn| upload(txn, number)).await?.value;
        }
        Result::<u64>::Ok(created)
    };
    let work = async {
        let created: u64 = try_join_all((0..WRITERS).map(write))
            .await?
            .into_iter()
            .sum();
        if addition != Addition::AuditTrail {
            return Ok(created);
        }
        // The work ends when the index has the last row.
        client.query("trail").limit(1).page().await?;
        Ok(created)
    };
    trial.measure(work).await
}
