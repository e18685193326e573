//! Confirmations of commands that lose data.

use std::io::{self, IsTerminal};
use std::path::Path;

use kvorum_command::exit::{CliError, file_error};
use kvorum_command::output;
use kvorum_types::Error;

/// Returns whether the user answers `question` with yes. Without a terminal, fails with the message `refusal`.
pub fn ask(question: &str, refusal: &str) -> Result<bool, CliError> {
    if !io::stdin().is_terminal() || !output::stderr_is_terminal() {
        return Err(Error::invalid(refusal).into());
    }
    output::prompt(&format!("{question} [y/N] "))?;
    let mut answer = String::new();
    io::stdin()
        .read_line(&mut answer)
        .map_err(|error| file_error(Path::new("standard input"), "read", &error))?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Like [`ask`], for the deletion of `which`.
pub fn deletion(which: &str) -> Result<bool, CliError> {
    let refusal = format!(
        "this would delete {which}. Nothing was deleted. To delete them without a confirmation, add --yes"
    );
    ask(&format!("Delete {which}?"), &refusal)
}
