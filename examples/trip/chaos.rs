//! Starts the services and workers of a run. Kills and restarts them, and the nodes of the cluster, at random
//! times.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum::Client;
use kvorum_launcher::Ports;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::Result;
use crate::cluster::LocalCluster;
use crate::process::ChildProcess;
use crate::worker::RunNames;

/// The time between two kills is chosen at random from this range.
const KILL_INTERVAL: std::ops::Range<Duration> =
    Duration::from_millis(1_000)..Duration::from_millis(2_500);

/// The names of the services. Each service writes its bookings to its ledger, the file `NAME.jsonl`.
pub const SERVICES: [&str; 3] = ["flights", "hotels", "payments"];

#[derive(Clone, Copy, Default)]
pub struct KillCounts {
    pub workers: u32,
    pub services: u32,
    pub nodes: u32,
}

pub struct RunConfig {
    pub dir: PathBuf,
    pub endpoints: Vec<String>,
    pub run: String,
    pub workers: usize,
    pub fail_percent: u32,
    pub seed: u64,
    /// The Python interpreter for the worker that sends the confirmations. If `None`, the Rust workers send
    /// them.
    pub python: Option<String>,
}

impl RunConfig {
    pub fn ledger(&self, service: &str) -> PathBuf {
        self.dir.join(format!("{service}.jsonl"))
    }

    pub fn mail(&self) -> PathBuf {
        self.dir.join("mail.jsonl")
    }
}

/// The services and the workers.
pub struct Processes {
    /// The process and the address of each service.
    services: Vec<(ChildProcess, String)>,
    workers: Vec<ChildProcess>,
    random: StdRng,
    _ports: Ports,
}

impl Processes {
    pub async fn start(config: &RunConfig) -> Result<Self> {
        let program = std::env::current_exe()?;
        let mut random = StdRng::seed_from_u64(config.seed);
        let mut services = Vec::new();
        let mut ports = Ports::default();
        for name in SERVICES {
            let address = ports.reserve()?;
            let ledger = config.ledger(name).display().to_string();
            let fail = config.fail_percent.to_string();
            let args = [
                "service",
                name,
                "--listen",
                &address,
                "--ledger",
                &ledger,
                "--fail-percent",
                &fail,
                "--seed",
            ];
            let mut service = ChildProcess::new(name, &program, &config.dir, args.to_vec());
            service.start(&[random.random::<u64>().to_string()])?;
            service.wait_listening(&address).await?;
            services.push((service, address));
        }
        let mut workers = Vec::new();
        for number in 1..=config.workers {
            let mut args = vec!["worker".to_owned()];
            let mut option =
                |name: &str, value: &str| args.extend([format!("--{name}"), value.to_owned()]);
            option("endpoints", &config.endpoints.join(","));
            option("run", &config.run);
            for (service, address) in &services {
                option(&service.name, address);
            }
            if config.python.is_none() {
                option("mail", &config.mail().display().to_string());
            }
            workers.push(ChildProcess::new(
                format!("worker-{number}"),
                &program,
                &config.dir,
                args,
            ));
        }
        if let Some(python) = &config.python {
            let script = include_str!("../python/saga_worker.py");
            let mut args = vec![
                "-c".to_owned(),
                script.to_owned(),
                "--stop-on-stdin-eof".to_owned(),
            ];
            args.extend([
                "--queue".to_owned(),
                RunNames::new(&config.run).mail_queue(),
            ]);
            args.extend(["--file".to_owned(), config.mail().display().to_string()]);
            args.extend(config.endpoints.clone());
            workers.push(ChildProcess::new(
                "worker-python",
                Path::new(python),
                &config.dir,
                args,
            ));
        }
        for worker in &mut workers {
            worker.start(&[])?;
        }
        Ok(Self {
            services,
            workers,
            random,
            _ports: ports,
        })
    }

    /// Kills and restarts a node, a worker and a service in turn, until `stop` is cancelled. If `cluster` is
    /// `None`, kills nothing. Returns an error if a process exits by itself.
    pub async fn inject_faults(
        &mut self,
        mut cluster: Option<&mut LocalCluster>,
        client: &Client,
        stop: &CancellationToken,
    ) -> Result<KillCounts> {
        let mut kills = KillCounts::default();
        loop {
            for turn in 0..3 {
                let interval = self.random.random_range(KILL_INTERVAL);
                tokio::select! {
                    () = sleep(interval) => {}
                    () = stop.cancelled() => return Ok(kills),
                }
                self.workers.iter_mut().try_for_each(ChildProcess::check)?;
                self.services
                    .iter_mut()
                    .try_for_each(|(service, _)| service.check())?;
                let Some(cluster) = cluster.as_mut() else {
                    continue;
                };
                match turn {
                    0 => kills.nodes += u32::from(cluster.kill_leader(client).await?),
                    1 => self.kill_worker(&mut kills)?,
                    _ => self.kill_service(&mut kills).await?,
                }
            }
        }
    }

    /// Kills a worker and starts a new one. The tasks of the killed worker are given to other workers when
    /// the leases of these tasks expire.
    fn kill_worker(&mut self, kills: &mut KillCounts) -> Result<()> {
        let index = self.random.random_range(0..self.workers.len());
        let worker = &mut self.workers[index];
        worker.kill()?;
        kills.workers += 1;
        worker.start(&[])
    }

    /// Kills a service, and restarts it after a moment with the same address and ledger.
    async fn kill_service(&mut self, kills: &mut KillCounts) -> Result<()> {
        let index = self.random.random_range(0..self.services.len());
        let downtime = Duration::from_millis(self.random.random_range(0..500));
        let seed = self.random.random::<u64>().to_string();
        let (service, address) = &mut self.services[index];
        service.kill()?;
        kills.services += 1;
        sleep(downtime).await;
        service.start(&[seed])?;
        service.wait_listening(address).await
    }

    /// Stops all processes. The workers stop first, so that they can finish their tasks.
    pub async fn stop(&mut self) -> Result<()> {
        for worker in &mut self.workers {
            worker.stop().await?;
        }
        for (service, _) in &mut self.services {
            service.stop().await?;
        }
        Ok(())
    }
}
