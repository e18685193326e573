//! `kvorum manual`: write the manual pages.

use std::path::PathBuf;

use kvorum_types::Error;
use serde_json::json;

use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};

const EXAMPLES: &str = "\
Examples:
  kvorum manual ~/.local/share/man/man1
  man kvorum-cluster-init";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The directory for the pages. It is created if it doesn't exist.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub fn run(context: &CliContext, command: clap::Command, args: &Args) -> Result<Exit, CliError> {
    let dir = args.dir.display().to_string();
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(command, &args.dir))
        .map_err(|error| {
            Error::invalid(format!("can't write the manual pages to {dir}: {error}"))
        })?;
    context.finish(
        format!("wrote the manual pages to {dir}"),
        json!({ "dir": dir }),
    )
}
