//! A temporary PostgreSQL server, for the tests of sinks and for benchmarks.

use std::net::UdpSocket;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{env, fs, io};

use tempfile::TempDir;

use crate::tuning::{POLL_INTERVAL, POSTGRES_TIMEOUT};
use crate::{Process, reserve_address};

/// PostgreSQL refuses to run as root, so root runs it as the user `nobody`.
const NOBODY: u32 = 65534;
/// A shell script that runs the server, and sends it SIGQUIT when standard input is closed. Standard input is a pipe
/// from this process, so the server also stops if this process dies.
///
/// ```text
/// exec 3<&0                 copy standard input, because a background job gets /dev/null instead
/// (read ...; kill ...) &    in the background, wait until the pipe is closed, and then signal the shell's pid
/// exec "$@"                 replace the shell with the server, which keeps that pid
/// ```
const QUIT_WITH_STDIN: &str = r#"exec 3<&0; (read -r line <&3; kill -QUIT $$) & exec "$@""#;

/// A PostgreSQL server on a free port that trusts all users. Dropping it stops the server and deletes its data.
#[derive(Debug)]
pub struct Postgres {
    process: Option<Process>,
    programs: PathBuf,
    data: TempDir,
    address: String,
    _reservation: UdpSocket,
}

impl Postgres {
    /// Creates a database, and waits until its server accepts queries.
    pub async fn start() -> io::Result<Self> {
        let mut server = Self::with_empty_directory()?;
        let options = [
            "--auth=trust",
            "--username=postgres",
            "--encoding=UTF8",
            "--no-locale",
            "--no-sync",
        ];
        let mut initdb = server.as_owner(&server.programs.join("initdb"));
        initdb.args(options);
        output(initdb).await?;
        server.restart().await?;
        Ok(server)
    }

    /// Starts a server that copies this one's data, and then follows it by streaming replication.
    pub async fn start_standby(&self) -> io::Result<Self> {
        let mut standby = Self::with_empty_directory()?;
        let mut copy = standby.as_owner(&standby.programs.join("pg_basebackup"));
        copy.args([
            "--write-recovery-conf",
            "--checkpoint=fast",
            "--no-sync",
            "--dbname",
            &self.url(),
        ]);
        copy.arg("--pgdata").arg(standby.data.path());
        output(copy).await?;
        standby.restart().await?;
        Ok(standby)
    }

    fn with_empty_directory() -> io::Result<Self> {
        let (address, _reservation) = reserve_address()?;
        let data = tempfile::tempdir()?;
        fs::set_permissions(
            data.path(),
            std::os::unix::fs::PermissionsExt::from_mode(0o700),
        )?;
        std::os::unix::fs::chown(data.path(), owner(), owner())?;
        Ok(Self {
            process: None,
            programs: find_programs()?,
            data,
            address,
            _reservation,
        })
    }

    /// Returns the id of the server's main process, which is the parent of all others. `None` if it isn't running.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Returns the URL for the superuser `postgres` and the database `postgres`, without TLS.
    pub fn url(&self) -> String {
        format!("postgres://postgres@{}/postgres", self.address)
    }

    /// Returns the directory that contains `psql` and the other programs.
    pub fn programs(&self) -> &Path {
        &self.programs
    }

    /// Runs a command with `psql`. Returns a line for each row, with `|` between the columns.
    pub async fn sql(&self, command: &str) -> io::Result<String> {
        let mut psql = Command::new(self.programs.join("psql"));
        psql.args([
            "--no-psqlrc",
            "--quiet",
            "--no-align",
            "--tuples-only",
            "--command",
            command,
            &self.url(),
        ]);
        output(psql).await
    }

    /// Writes a file into the data directory that only the server can read, such as `server.key`.
    pub fn write_file(&self, name: &str, contents: &[u8]) -> io::Result<()> {
        let path = self.data.path().join(name);
        fs::write(&path, contents)?;
        fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
        std::os::unix::fs::chown(&path, owner(), owner())
    }

    /// Stops the server without a checkpoint, like a crash. Does nothing if it isn't running.
    pub fn kill(&mut self) {
        let Some(mut process) = self.process.take() else {
            return;
        };
        // This makes `QUIT_WITH_STDIN` send SIGQUIT. SIGKILL would leave child processes and shared memory behind.
        process.close_stdin();
        let deadline = Instant::now() + POSTGRES_TIMEOUT;
        while matches!(process.try_wait(), Ok(None)) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Kills the server if it is running, starts it on the same port, and waits until it accepts queries.
    pub async fn restart(&mut self) -> io::Result<()> {
        self.kill();
        let (host, port) = self.address.split_once(':').expect("an address has a port");
        let mut command = self.as_owner(Path::new("/bin/sh"));
        command
            .args(["-c", QUIT_WITH_STDIN, "sh"])
            .arg(self.programs.join("postgres"));
        command.args(["-h", host, "-p", port, "-k", ""]);
        self.write_file("server.log", b"")?;
        let mut process = Process::spawn(&mut command, &self.data.path().join("server.log"))?;
        let deadline = Instant::now() + POSTGRES_TIMEOUT;
        while let Err(error) = self.sql("SELECT").await {
            process.check_running()?;
            if Instant::now() >= deadline {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.process = Some(process);
        Ok(())
    }

    fn as_owner(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command
            .current_dir(self.data.path())
            .env("PGDATA", self.data.path());
        if let Some(owner) = owner() {
            command.uid(owner).gid(owner);
        }
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.kill();
    }
}

fn owner() -> Option<u32> {
    rustix::process::geteuid().is_root().then_some(NOBODY)
}

/// Searches the PATH, and then the directories in which Debian installs the server.
fn find_programs() -> io::Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let versions = fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten();
    let mut directories =
        env::split_paths(&path).chain(versions.map(|version| version.path().join("bin")));
    directories
        .find(|directory| {
            ["initdb", "postgres", "psql"]
                .iter()
                .all(|program| directory.join(program).exists())
        })
        .ok_or_else(|| io::Error::other("PostgreSQL is not installed: run scripts/setup --test"))
}

async fn output(command: Command) -> io::Result<String> {
    let output = tokio::process::Command::from(command).output().await?;
    if !output.status.success() {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).into_owned(),
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout)
        .trim_end()
        .to_owned())
}
