//! `kvorum doctor`: find the problems of a cluster or of a data directory, and show how to fix them.

mod archive;
mod cluster;
mod probe;

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::cluster::problems::{self, ReportedProblem};
use crate::doctor::cluster::Diagnosis;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit, file_error};
use kvorum_command::objects::ObjectExt;
use kvorum_command::output::Text;
use kvorum_server::http::problem_json;
use kvorum_server::{DirectoryReport, check_directory};
use kvorum_types::Result;

const EXAMPLES: &str = "\
Examples:
  kvorum doctor                              check the cluster
  kvorum doctor --data /var/lib/kvorum       check the directory of a stopped node
  kvorum doctor --archive report.tar.gz      also write logs, status and metrics, for a bug report

The check of a cluster includes a real write and read in each shard. It changes no key, and subscribers see nothing. \
The check of a directory changes nothing.

Exit code 1: there is at least one problem or warning.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Check the data directory of a stopped node instead of the cluster. This verifies the checksums of all data.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Write the problems, and the status, metrics and recent log of each node, to a new tar.gz file. It contains no
    /// keys and no values.
    #[arg(long, value_name = "FILE")]
    archive: Option<PathBuf>,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let Diagnosis {
        checked,
        problems,
        mut files,
    } = match &args.data {
        Some(directory) => examine_directory(directory)?,
        None => cluster::examine(context, args.archive.is_some()).await?,
    };

    let objects: Value = problems.iter().map(to_json).collect();
    let report = json!({ "checked": checked, "problems": objects });
    let mut text = Text::default();
    for problem in &problems {
        text.paragraph(problems::details(problem));
    }
    text.paragraph(match problems.len() {
        0 => format!("found no problems ({checked})"),
        1 => format!("found 1 problem ({checked})"),
        count => format!("found {count} problems ({checked})"),
    });

    if let Some(path) = &args.archive {
        files.push(("problems.json".to_owned(), format!("{report:#}\n")));
        archive::write(path, &files).map_err(|error| file_error(path, "write", &error))?;
        text.paragraph(format!("wrote {}", path.display()));
    }
    context.answer(problems.is_empty(), text, report)
}

fn to_json(reported: &ReportedProblem) -> Value {
    problem_json(&reported.problem).with("nodes", &reported.reporters[..])
}

fn examine_directory(directory: &Path) -> Result<Diagnosis> {
    let spinner =
        kvorum_command::progress::spinner("verifying all rows and the Raft log".to_owned());
    spinner.enable_steady_tick(std::time::Duration::from_millis(200));
    let DirectoryReport {
        problems, summary, ..
    } = check_directory(directory)?;
    Ok(Diagnosis {
        checked: format!(
            "replicas: {}, stored rows: {}",
            summary.replicas.len(),
            summary.verified_rows
        ),
        problems: problems.into_iter().map(problems::own).collect(),
        files: vec![(
            "directory.json".to_owned(),
            format!("{:#}\n", json!(summary)),
        )],
    })
}
