//! `kvorum import --from-temporal`: the options and the output of [`TemporalImport`].

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use crate::phase::MISSING;
use crate::{ImportedNamespace, TemporalImport, TemporalSource};
use kvorum_command::context::{CliContext, check_address};
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::feature::ImportSource;
use kvorum_command::output::Text;
use kvorum_command::progress;
use kvorum_command::settings::variable;
use kvorum_tls::TlsFiles;
use kvorum_types::{Error, Result};

const API_KEY: &str = "KVORUM_TEMPORAL_API_KEY";

#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Importing from Temporal")]
pub struct TemporalSourceArgs {
    /// Instead of a file, import the namespaces, schedules and workflows of this Temporal server.
    #[arg(long, value_name = "HOST:PORT")]
    from_temporal: Option<String>,
    /// Import only these namespaces.
    #[arg(
        long,
        value_name = "NAME,...",
        value_delimiter = ',',
        requires = "from_temporal"
    )]
    namespace: Vec<String>,
    /// Only list what can't be moved, and write nothing.
    #[arg(long, requires = "from_temporal")]
    check: bool,
    /// Import the rest even if some workflows or schedules can't be moved.
    #[arg(long, requires = "from_temporal")]
    skip_unmovable: bool,
    /// After an earlier import, copy the workflows and schedules that kvorum lacks. A workflow that has finished in
    /// kvorum, and has been deleted there, then runs a second time.
    #[arg(long, requires = "from_temporal")]
    again: bool,
    /// The certificate of Temporal's CA. With this option, the connection uses TLS. An API key is read from KVORUM_TEMPORAL_API_KEY.
    #[arg(long, value_name = "FILE", requires = "from_temporal")]
    temporal_ca: Option<PathBuf>,
    /// The client certificate for Temporal.
    #[arg(long, value_name = "FILE", requires_all = ["temporal_ca", "temporal_key"])]
    temporal_cert: Option<PathBuf>,
    /// The key of the client certificate for Temporal.
    #[arg(long, value_name = "FILE", requires = "temporal_cert")]
    temporal_key: Option<PathBuf>,
}

impl TemporalSourceArgs {
    async fn connect(&self, retry_timeout: Duration) -> Result<TemporalSource> {
        let address = self.from_temporal.as_deref().unwrap_or_default();
        check_address(address, "--from-temporal")?;
        let tls = TlsFiles::from_options(
            self.temporal_ca.clone(),
            self.temporal_cert.clone(),
            self.temporal_key.clone(),
        )?;
        let api_key = variable(API_KEY);
        if api_key.is_some() && tls.is_none() {
            return Err(Error::invalid(format!(
                "{API_KEY} is only sent over TLS: set --temporal-ca"
            )));
        }
        TemporalSource::connect(address, tls, api_key, retry_timeout).await
    }
}

/// How far an import has come.
#[derive(Clone, Copy)]
enum ImportState {
    /// Nothing has been written yet.
    Checked,
    /// Copies are being written, but they don't run yet.
    Held,
    /// Some of the copies may be running.
    PartlyReleased,
    Finished,
}

impl ImportState {
    fn name(self) -> &'static str {
        match self {
            Self::Checked => "checked",
            Self::Held => "held",
            Self::PartlyReleased => "partly released",
            Self::Finished => "finished",
        }
    }

    /// Says what has been done, and what to do next.
    fn explanation(self) -> &'static str {
        match self {
            Self::Checked => "Nothing was written",
            Self::Held => "The copies are held, and don't run: repeat the command to continue",
            Self::PartlyReleased => {
                "Some copies are running already: repeat the command to release the others"
            }
            Self::Finished => "The import has finished. Connect the workers and clients to kvorum",
        }
    }

    /// Adds the explanation to an error that has stopped the import in this state.
    fn explain(self, error: Error) -> Error {
        let cause = error.message.trim_end_matches('.');
        Error::new(error.kind, format!("{cause}. {}", self.explanation()))
    }
}

impl ImportSource for TemporalSourceArgs {
    const OPTION: &'static str = "from_temporal";

    async fn run(self, context: &CliContext, retry_timeout: Duration) -> Result<Exit, CliError> {
        let source = self
            .connect(retry_timeout)
            .await
            .map_err(|error| ImportState::Checked.explain(error))?;
        let bar = progress::bar(Some(0), progress::Unit::Items);
        let show = |step: &str, done: usize, total: Option<usize>| {
            progress::set_message(&bar, step);
            bar.set_length(total.unwrap_or(done) as u64);
            bar.set_position(done as u64);
        };

        // Look for obstacles before anything is written.
        let client = context.client().await?;
        let mut import = TemporalImport::check(
            source,
            client,
            self.namespace,
            self.again,
            retry_timeout,
            &show,
        )
        .await
        .map_err(|error| ImportState::Checked.explain(error))?;

        let state = if self.check {
            ImportState::Checked
        } else {
            copy_and_release(&mut import, self.skip_unmovable).await?
        };
        bar.finish_and_clear();

        let report = import.report();
        let is_complete = is_movable(&import);
        let mut text: Text = report.iter().map(describe).collect();
        let advice = if is_complete || self.skip_unmovable {
            ""
        } else {
            " Remove the obstacles, or use --skip-unmovable."
        };
        text.push(format!("{}.{advice}", state.explanation()));
        let json = json!({ "state": state.name(), "namespaces": report });
        context.answer(is_complete, text, json)
    }
}

/// Copies the checked namespaces, and lets the copies run. Without `skip_unmovable`, an obstacle stops the import before
/// its next step. Returns the state that was reached.
async fn copy_and_release(
    import: &mut TemporalImport<'_>,
    skip_unmovable: bool,
) -> Result<ImportState> {
    if !skip_unmovable && !is_movable(import) {
        return Ok(ImportState::Checked);
    }
    import
        .copy()
        .await
        .map_err(|error| ImportState::Held.explain(error))?;

    // Copying can find further obstacles.
    if !skip_unmovable && !is_movable(import) {
        return Ok(ImportState::Held);
    }
    import
        .release()
        .await
        .map_err(|error| ImportState::PartlyReleased.explain(error))?;
    Ok(ImportState::Finished)
}

fn is_movable(import: &TemporalImport<'_>) -> bool {
    import
        .report()
        .iter()
        .all(|namespace| namespace.obstacles.is_empty())
}

fn describe(report: &ImportedNamespace) -> Text {
    let ImportedNamespace {
        namespace,
        open_runs,
        closed_runs,
        schedules,
        worker_deployments,
        ..
    } = report;
    let mut text = Text::from(format!(
        "{namespace}: {open_runs} open runs, {closed_runs} closed runs, {schedules} schedules, {worker_deployments} \
         worker deployments"
    ));
    if report.copied_earlier {
        text.push("  an earlier command has copied this namespace, so this one only compares it with Temporal".to_owned());
    }
    if report
        .obstacles
        .iter()
        .any(|finding| finding.reason == MISSING)
    {
        text.push("  with --again, workflows that have finished in kvorum, and have been deleted there, run a second time".to_owned());
    }
    for (label, findings) in [
        ("warning", &report.warnings),
        ("not movable", &report.obstacles),
    ] {
        for finding in findings {
            text.push(format!(
                "  {label}: {} {:?}: {}",
                finding.kind, finding.id, finding.reason
            ));
        }
    }
    text
}
