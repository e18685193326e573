//! The location of a test's backups, and the commands that use it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use kvorum_backup_tool::{EncryptionKey, Manifest, seal, unseal};
use kvorum_types::ClusterVersion;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::mock_bucket::MockBucket;
use super::s3::S3Server;
use crate::security::success;
use crate::support::{TIMEOUT, kvorum};

/// Turns functions that take [`Backups`] into tests for a directory, a bucket, and a bucket with versioning.
macro_rules! test_each_storage {
    ($($(#[$attribute:meta])* $name:ident),+ $(,)?) => {$(
        mod $name {
            use crate::backups::Backups;

            #[tokio::test(flavor = "multi_thread")]
            $(#[$attribute])*
            async fn in_a_directory() {
                Box::pin(super::$name(Backups::new())).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs MinIO: run scripts/test --full"]
            async fn in_s3() {
                Box::pin(super::$name(Backups::in_s3(false).await)).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs MinIO: run scripts/test --full"]
            async fn in_s3_with_versioning() {
                Box::pin(super::$name(Backups::in_s3(true).await)).await;
            }
        }
    )+};
}
pub(crate) use test_each_storage;

/// A location for backups, and a key for them.
pub struct Backups {
    dir: tempfile::TempDir,
    pub s3: Option<S3Server>,
    /// The location in object storage, and the variables with which `kvorum` reaches it.
    bucket: Option<(&'static str, Vec<(&'static str, String)>)>,
}

impl Backups {
    pub fn new() -> Self {
        let backups = Self {
            dir: tempfile::tempdir().expect("a directory"),
            s3: None,
            bucket: None,
        };
        success(
            kvorum()
                .args(["backup", "create-key"])
                .arg(backups.key_file())
                .output(),
        );
        backups
    }

    pub async fn in_s3(has_versions: bool) -> Self {
        let server = S3Server::start(has_versions).await;
        Self {
            bucket: Some(("s3://bucket/backups", server.environment().into())),
            s3: Some(server),
            ..Self::new()
        }
    }

    /// Only commands use this location. To reach its files, use the mock.
    pub(super) fn in_mock(bucket: &MockBucket) -> Self {
        Self {
            bucket: Some((bucket.location(), bucket.environment())),
            ..Self::new()
        }
    }

    pub fn key_file(&self) -> PathBuf {
        self.dir.path().join("key")
    }

    fn directory(&self) -> PathBuf {
        self.dir.path().join("backups")
    }

    fn environment(&self) -> Vec<(&'static str, String)> {
        let (location, variables) = match &self.bucket {
            Some((location, variables)) => ((*location).to_owned(), variables.clone()),
            None => (self.directory().display().to_string(), Vec::new()),
        };
        let own = [
            ("KVORUM_BACKUP_LOCATION", location),
            (
                "KVORUM_BACKUP_KEY_FILE",
                self.key_file().display().to_string(),
            ),
        ];
        own.into_iter().chain(variables).collect()
    }

    /// Runs a runbook, or one of its sections, with this location.
    pub async fn runbook(&self, endpoints: &[String], page: &str) -> String {
        let environment = self.environment();
        let endpoints = endpoints.join(",");
        let mut variables = vec![("KVORUM_ENDPOINTS", &*endpoints), ("KVORUM_DEADLINE", "2m")];
        variables.extend(
            environment
                .iter()
                .map(|(name, value)| (*name, value.as_str())),
        );
        crate::incidents::runbook::run_in(self.dir.path(), page, &variables).await
    }

    /// Turns `command` into `kvorum backup` with these arguments, which are separated by spaces.
    pub fn command(&self, mut command: Command, arguments: &str) -> Command {
        // The developer's own settings must not lead a test to a real cloud.
        for (name, _) in std::env::vars_os() {
            let is_cloud = |prefix| name.to_string_lossy().starts_with(prefix);
            if ["AWS_", "GOOGLE_", "AZURE_"].into_iter().any(is_cloud) {
                command.env_remove(name);
            }
        }
        command
            .env("NO_PROXY", "127.0.0.1")
            .envs(self.environment())
            .args(["--output", "json", "backup"])
            .args(arguments.split(' '));
        command
    }

    pub fn run(&self, command: Command, arguments: &str) -> Value {
        let output = tokio::task::block_in_place(|| self.command(command, arguments).output());
        success(output).parse().expect("JSON")
    }

    /// Runs a command that must fail with this exit code, and returns its output.
    pub fn fail(&self, command: Command, arguments: &str, code: i32) -> String {
        let output = self
            .command(command, arguments)
            .output()
            .expect("the program starts");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Returns the relative paths of all files whose names end with `suffix`, sorted by backup.
    pub fn files(&self, suffix: &str) -> Vec<String> {
        let mut files = self.s3.as_ref().map_or_else(
            || files_in(&self.directory()),
            |s3| {
                let listing = String::from_utf8(s3.call("GET", "bucket", None)).expect("text");
                listing
                    .split('<')
                    .filter_map(|tag| tag.strip_prefix("Key>backups/"))
                    .map(str::to_owned)
                    .collect()
            },
        );
        files.retain(|file| file.ends_with(suffix));
        files.sort();
        files
    }

    pub fn read(&self, file: &str) -> Vec<u8> {
        match &self.s3 {
            Some(s3) => s3.call("GET", &format!("bucket/backups/{file}"), None),
            None => fs::read(self.directory().join(file)).expect("readable"),
        }
    }

    /// Makes all backups claim version 1, in which they have no changes of system records.
    pub fn pose_as_version_1(&self) {
        let key = fs::read_to_string(self.key_file()).expect("readable");
        let key = EncryptionKey::parse(&key).expect("a key");
        for file in self.files("manifest") {
            let json = unseal(self.read(&file).into(), &file, Some(&key)).expect("intact");
            let mut manifest = Manifest::decode(&json).expect("a manifest");
            manifest.cluster_version = ClusterVersion::FIRST;
            let json = manifest.encode().expect("encoded");
            self.write(
                &file,
                Some(&seal(&json, &file, Some(&key)).expect("sealed")),
            );
        }
    }

    /// Writes a file, or deletes it.
    pub fn write(&self, file: &str, content: Option<&[u8]>) {
        let path = self.directory().join(file);
        match (&self.s3, content) {
            (Some(s3), _) => drop(s3.call(
                content.map_or("DELETE", |_| "PUT"),
                &format!("bucket/backups/{file}"),
                content,
            )),
            (None, None) => fs::remove_file(path).expect("deleted"),
            (None, Some(content)) => {
                fs::create_dir_all(path.parent().expect("a parent")).expect("created");
                fs::write(path, content).expect("written");
            }
        }
    }
}

/// Returns the relative paths of the files of all backups in a directory.
fn files_in(directory: &Path) -> Vec<String> {
    let list = |path: PathBuf| {
        fs::read_dir(path)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let files = list(directory.into()).flat_map(list);
    files
        .map(|file| {
            file.strip_prefix(directory)
                .expect("inside")
                .display()
                .to_string()
        })
        .collect()
}

/// A command that was stopped with SIGSTOP. Dropping it kills the command.
pub struct StalledCommand(tokio::process::Child);

impl StalledCommand {
    /// Runs a command in short steps until `has_begun` returns true. So a slow check can't miss the moment.
    pub async fn start(command: Command, has_begun: impl AsyncFn() -> bool) -> Self {
        let mut command = tokio::process::Command::from(command);
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut stalled = Self(command.spawn().expect("the program starts"));
        loop {
            stalled.signal(Signal::STOP);
            if has_begun().await {
                return stalled;
            }
            stalled.signal(Signal::CONT);
            std::thread::sleep(Duration::from_millis(5));
            assert!(
                stalled.0.try_wait().expect("a status").is_none(),
                "it has ended: {:?}",
                stalled.0.wait_with_output().await
            );
        }
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(self.0.id().expect("it runs").cast_signed()).expect("a process id");
        kill_process(pid, signal).expect("signalled");
    }

    /// Lets the command continue. Returns its exit code and its output.
    pub async fn resume(self) -> (i32, String) {
        self.signal(Signal::CONT);
        let output = tokio::time::timeout(TIMEOUT, self.0.wait_with_output())
            .await
            .expect("it ends")
            .expect("its output");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.code().expect("an exit code"), text)
    }
}
