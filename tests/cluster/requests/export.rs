//! `kvorum export` and `kvorum import` keep the lifetimes of keys, and an incomplete export is never taken for a whole one.

use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

use kvorum::client::{Batch, Expiry, IndexKind, IndexSpec};
use kvorum::{Client, Result};

use crate::incidents::command;
use crate::support::{Cluster, kvorum};

const HOUR: Duration = Duration::from_secs(3600);

struct Shell(Cluster);

impl Shell {
    fn start_export(&self, options: &[&str]) -> std::process::Child {
        let mut export = kvorum();
        export.env("KVORUM_ENDPOINTS", &self.0.nodes[0].grpc);
        export.arg("export").args(options).stdout(Stdio::piped());
        export.spawn().expect("it starts")
    }

    /// Returns the exit code and the standard output of an export.
    fn export(&self, options: &[&str]) -> (Option<i32>, Vec<u8>) {
        let output = self
            .start_export(options)
            .wait_with_output()
            .expect("it ends");
        (output.status.code(), output.stdout)
    }

    /// Runs `import` or `verify` for a file, checks the exit code, and returns the output.
    async fn read(&self, action: &str, file: &[u8], prefix: &str, expected_code: i32) -> String {
        let path = self.0.dir.path().join("export.ndjson");
        std::fs::write(&path, file).expect("written");
        let arguments = [action, &path.display().to_string(), "--prefix", prefix];
        let (code, output) = command(&self.0.nodes[0], &arguments).await;
        assert_eq!(code, expected_code, "{action}: {output}");
        output
    }
}

async fn expiry(client: &Client, key: &str) -> Expiry {
    client.get(key).await.expect("read").expect(key).expiry
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_keys_expire_like_their_originals_and_incomplete_exports_are_rejected()
-> Result<()> {
    let shell = Shell(Cluster::start_single().await);
    let client = shell.0.client().await;
    expiries_are_kept(&shell, &client).await?;
    incomplete_exports_are_rejected(&shell, &client).await
}

async fn expiries_are_kept(shell: &Shell, client: &Client) -> Result<()> {
    let granted_at = client.timestamp().await?;
    let lease = client.leases().grant(HOUR).await?.id;
    let ended = client.leases().grant(HOUR).await?.id;
    for (key, lease) in [("k/ended", ended), ("k/lock1", lease), ("k/lock2", lease)] {
        client.put_with_lease(key, "1", lease).await?;
    }
    client.put("k/plain", "1").await?;
    client.put_with_expiry("k/session", "1", HOUR).await?;
    let at = client.timestamp().await?.to_string();
    client.leases().revoke(ended).await?;
    let (code, file) = shell.export(&["--prefix", "k/", "--at", &at]);
    assert_eq!(code, Some(0));
    let exported_at = client.timestamp().await?;

    // An expired row doesn't remove the user's own value, and keys that are not in the file stay too.
    for key in ["copy/k/ended", "copy/k/other", "copy/k/plain"] {
        client.put(key, "7").await?;
    }
    let report = shell.read("import", &file, "copy/", 0).await;
    let counts = "4 records written, of which 1 replaced an existing value; 1 expired";
    assert!(report.contains(counts), "{report}");
    for key in ["copy/k/ended", "copy/k/other"] {
        assert_eq!(client.counter(key).await?, 7);
    }
    assert_eq!(expiry(client, "copy/k/plain").await, Expiry::Never);
    assert_eq!(
        expiry(client, "copy/k/session").await,
        expiry(client, "k/session").await
    );
    let lock = expiry(client, "copy/k/lock1").await;
    let [earliest, latest] = [granted_at, exported_at].map(|ts| Expiry::from(HOUR).fixed(ts));
    assert!((earliest.unix_ms()..=latest.unix_ms()).contains(&lock.unix_ms()));
    assert_eq!(expiry(client, "copy/k/lock2").await, lock);

    for prefix in ["", "copy/"] {
        shell.read("verify", &file, prefix, 0).await;
    }
    client.put("copy/k/session", "1").await?;
    shell.read("verify", &file, "copy/", 1).await;

    // Version 1 exports only keys and values.
    shell
        .read("import", br#"{"key":"a","value":"1"}"#, "old/", 0)
        .await;
    assert_eq!(expiry(client, "old/a").await, Expiry::Never);
    let in_seconds = br#"{"key":"a","value":"2","expires_unix_ms":1900000000}"#;
    shell.read("import", in_seconds, "old/", 2).await;
    assert_eq!(client.counter("old/a").await?, 1);

    for (prefix, code) in [("k/lock", 2), ("k/session", 2), ("k/plain", 0)] {
        let lines = shell.export(&["--prefix", prefix, "--format", "lines"]);
        assert_eq!(lines.0, Some(code), "{prefix}");
    }
    Ok(())
}

async fn incomplete_exports_are_rejected(shell: &Shell, client: &Client) -> Result<()> {
    let future = (client.timestamp().await?.0 * 2).to_string();
    let (code, file) = shell.export(&["--at", &future]);
    assert_eq!(code, Some(2));
    let output = shell.read("import", &file, "failed/", 2).await;
    assert!(
        output.contains("the export has failed") && !output.contains("--on-error"),
        "{output}"
    );

    // The message of a refused record doesn't deny that others were written.
    let unique = IndexSpec::new("unique", IndexKind::Unique).prefix("unique/");
    client.indexes().ensure(unique.on("number=$")).await?;
    let duplicates = b"{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"1\"}\n";
    let output = shell.read("import", duplicates, "unique/", 2).await;
    assert!(
        output.contains("duplicate") && !output.contains("Nothing was"),
        "{output}"
    );

    // The rows exceed the capacity of the pipe, so the export can't finish before it is killed.
    let rows = (0..200).map(|number| (format!("large/{number}"), "v".repeat(5_001)));
    let batch = rows.fold(Batch::new(), |batch, (key, value)| {
        batch.then_put(key, value)
    });
    client.batch(batch).await?;
    let mut export = shell.start_export(&["--prefix", "large/"]);
    let mut pipe = export.stdout.take().expect("a pipe");
    let mut file = vec![0];
    pipe.read_exact(&mut file).expect("the first byte");
    export.kill().expect("killed");
    export.wait().expect("it ends");
    pipe.read_to_end(&mut file).expect("read");
    shell.read("import", &file, "killed/", 2).await;
    Ok(())
}
