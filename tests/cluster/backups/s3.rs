//! A real S3 server: MinIO, with one bucket.

use std::fs::File;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use tempfile::TempDir;

use crate::etcd::Background;
use crate::incidents::require;
use crate::support::{eventually, reserve_address};

const USER: &str = "tester";
const SECRET: &str = "only-for-tests";

/// Returns the MinIO on the `PATH`. If there is none, installs it from conda-forge.
fn program() -> PathBuf {
    if Command::new("minio").arg("--version").output().is_ok() {
        return "minio".into();
    }
    let dir = kvorum_test_support::build_dir().join("minio");
    let lock = File::create(dir.with_extension("lock")).expect("a lock file");
    lock.lock().expect("locked");
    let program = dir.join("bin/minio");
    if !program.exists() {
        let arguments = [
            "create",
            "--yes",
            "--override-channels",
            "--channel",
            "conda-forge",
            "minio-server",
            "--prefix",
        ];
        let installed = Command::new("micromamba")
            .args(arguments)
            .arg(&dir)
            .output();
        assert!(
            program.exists(),
            "this test needs an S3 server: put `minio` on the PATH, or `micromamba`, which installs it from \
             conda-forge. The result of micromamba was: {installed:?}"
        );
    }
    program
}

pub struct S3Server {
    process: Option<Background>,
    address: String,
    dir: TempDir,
    _port: UdpSocket,
}

impl S3Server {
    pub async fn start(has_versions: bool) -> Self {
        let (address, port) = reserve_address();
        let mut server = Self {
            process: None,
            address,
            dir: tempfile::tempdir().expect("a directory"),
            _port: port,
        };
        server.restart().await;
        server.call("PUT", "bucket", None);
        if has_versions {
            let setting =
                b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
            server.call("PUT", "bucket?versioning=", Some(setting));
        }
        server
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    pub async fn restart(&mut self) {
        let mut command = Command::new(tokio::task::block_in_place(program));
        command
            .args([
                "server",
                "data",
                "--certs-dir",
                "certs",
                "--address",
                &self.address,
            ])
            .current_dir(&self.dir);
        command
            .env("MINIO_ROOT_USER", USER)
            .env("MINIO_ROOT_PASSWORD", SECRET);
        command
            .env("MINIO_BROWSER", "off")
            .env("MINIO_UPDATE", "off")
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        self.process = Some(Background(command.spawn().expect("MinIO starts")));
        eventually("MinIO is ready", async || {
            let output = self.curl("GET", "", None);
            require(output.status.success(), format!("{output:?}"))
        })
        .await;
    }

    /// Returns the variables with which `kvorum` reaches the server.
    pub fn environment(&self) -> [(&'static str, String); 5] {
        [
            ("AWS_ENDPOINT", format!("http://{}", self.address)),
            ("AWS_ALLOW_HTTP", "true".into()),
            ("AWS_REGION", "us-east-1".into()),
            ("AWS_ACCESS_KEY_ID", USER.into()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.into()),
        ]
    }

    /// Makes a request that must succeed, and returns the body of the response.
    pub fn call(&self, method: &str, path: &str, body: Option<&[u8]>) -> Vec<u8> {
        let file = self.dir.path().join("body");
        std::fs::write(&file, body.unwrap_or_default()).expect("written");
        let output = self.curl(method, path, body.map(|_| &*file));
        assert!(output.status.success(), "{method} {path}: {output:?}");
        output.stdout
    }

    fn curl(&self, method: &str, path: &str, body: Option<&Path>) -> Output {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--fail-with-body",
            "--noproxy",
            "*",
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "-X",
            method,
        ]);
        curl.args([
            "--user",
            &format!("{USER}:{SECRET}"),
            "-H",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        ]);
        if let Some(body) = body {
            curl.arg("--upload-file").arg(body);
        }
        curl.arg(format!("http://{}/{path}", self.address))
            .output()
            .expect("curl is installed")
    }
}
