//! `kvorum completion`: print a shell completion script.

use std::io::Write;

use clap_complete::Shell;

use kvorum_command::exit::{CliError, Exit};
use kvorum_command::output::ExactOutput;

const EXAMPLES: &str = "\
Examples:
  kvorum completion bash > /etc/bash_completion.d/kvorum
  kvorum completion zsh > ~/.zfunc/_kvorum";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The shell.
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

pub fn run(command: &mut clap::Command, args: &Args) -> Result<Exit, CliError> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, command, "kvorum", &mut script);
    let mut out = ExactOutput::new()?;
    out.write_all(&script)?;
    out.flush()?;
    Ok(Exit::Success)
}
