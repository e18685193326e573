//! Starts and stops the services and workers of a run.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum_launcher::Ports;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::Result;
use crate::process::ChildProcess;
use crate::worker::RunNames;

const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The names of the services. Each service writes its bookings to its ledger, the file `NAME.jsonl`.
const SERVICES: [&str; 3] = ["flights", "hotels", "payments"];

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
    fn ledger(&self, service: &str) -> PathBuf {
        self.dir.join(format!("{service}.jsonl"))
    }

    fn mail(&self) -> PathBuf {
        self.dir.join("mail.jsonl")
    }
}

/// The services and the workers.
pub struct Processes {
    /// The process and the address of each service.
    services: Vec<(ChildProcess, String)>,
    workers: Vec<ChildProcess>,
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
            let seed = random.random::<u64>().to_string();
            let args = vec![
                "service",
                name,
                "--listen",
                &address,
                "--ledger",
                &ledger,
                "--fail-percent",
                &fail,
                "--seed",
                &seed,
            ];
            let mut service = ChildProcess::start(name, &program, &config.dir, args)?;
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
            workers.push(ChildProcess::start(
                format!("worker-{number}"),
                &program,
                &config.dir,
                args,
            )?);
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
            workers.push(ChildProcess::start(
                "worker-python",
                Path::new(python),
                &config.dir,
                args,
            )?);
        }
        Ok(Self {
            services,
            workers,
            _ports: ports,
        })
    }

    /// Returns an error as soon as a process has exited by itself.
    pub async fn fail_on_exit(&mut self) -> Result<!> {
        loop {
            sleep(EXIT_CHECK_INTERVAL).await;
            for worker in &mut self.workers {
                worker.check()?;
            }
            for (service, _) in &mut self.services {
                service.check()?;
            }
        }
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
