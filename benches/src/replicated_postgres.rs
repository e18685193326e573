//! PostgreSQL with a primary and two standbys, of which one must have synced each commit.

use std::time::Duration;

use kvorum_launcher::Postgres;

use crate::Result;
use crate::procfs::cpu_time_with_children;
use crate::servers::wait_for;

const STANDBYS: usize = 2;

pub struct ReplicatedPostgres {
    pub version: String,
    standbys: Vec<Postgres>,
    /// Comes last, so that it is stopped last.
    pub primary: Postgres,
}

impl ReplicatedPostgres {
    /// Starts the servers. All of them get the `settings`, such as `shared_buffers = '256MB'`.
    pub async fn start(settings: &[&str]) -> Result<Self> {
        let mut primary = Postgres::start().await?;
        // Formatting and writing a message for each conflict would cost CPU time.
        for setting in ["log_min_messages = fatal"].iter().chain(settings) {
            primary.sql(&format!("ALTER SYSTEM SET {setting}")).await?;
        }
        primary.restart().await?;

        let mut standbys = Vec::new();
        for _ in 0..STANDBYS {
            standbys.push(primary.start_standby().await?);
        }
        primary
            .sql("ALTER SYSTEM SET synchronous_standby_names = 'ANY 1 (*)'")
            .await?;
        primary.sql("SELECT pg_reload_conf()").await?;
        wait_for("PostgreSQL's standbys", async || {
            let count = primary
                .sql("SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'")
                .await?;
            Ok((count == STANDBYS.to_string()).then_some(()))
        })
        .await?;
        let version = primary.sql("SHOW server_version").await?;
        eprintln!("PostgreSQL {version}");
        Ok(Self {
            version,
            standbys,
            primary,
        })
    }

    /// Returns the CPU time of each server, with all of its processes.
    pub fn cpu_times(&self) -> Result<Vec<Duration>> {
        let servers = self.standbys.iter().chain([&self.primary]);
        servers
            .map(|server| cpu_time_with_children(server.pid().ok_or("PostgreSQL has stopped")?))
            .collect()
    }
}
