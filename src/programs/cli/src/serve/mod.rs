//! `kvorum serve`: run a node until it receives SIGTERM or Ctrl-C.

pub mod allocator;
pub mod http;
pub mod options;

use std::path::Path;

use crate::serve::http::HttpListeners;
use crate::serve::options::{Args, ServeSettings, read_file};
use crate::signals::{stop_on_signals, stop_on_stdin_eof, survive_hangups};
use crate::version::BuildInfo;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::settings::variable;
use kvorum_server::{FEATURES, Node, needs_restart};
use kvorum_types::{Error, Result};

pub async fn run(context: &CliContext, args: Args, build: BuildInfo) -> Result<Exit, CliError> {
    let file = match &args.config {
        Some(path) => read_file(path)?,
        None => Args::default(),
    };
    let stops_on_eof = args.stop_on_stdin_eof;
    let has_memory_limit = args.memory_mib.is_some() || file.memory_mib.is_some();
    let ServeSettings {
        node: mut config,
        http,
        probes,
    } = ServeSettings::new(args, context.tls.clone(), file)?;
    if has_memory_limit && !build.has_jemalloc {
        tracing::warn!(
            memory_mib = config.memory_mib,
            "this program was built without jemalloc, so the node can exceed its memory limit: use a release, or \
             build it with `--features jemalloc`"
        );
    }
    inject_bug()?;

    // Handle signals and health checks already while the node starts, which can take a while.
    let stop = stop_on_signals()?;
    survive_hangups()?;
    if stops_on_eof {
        stop_on_stdin_eof(stop.clone())?;
    }
    let listeners =
        HttpListeners::start(&mut config, http.as_deref(), probes.as_deref(), &stop).await?;

    let http = config.http_addr.clone();
    let tls = config.tls.is_some();
    let memory_mib = config.memory_mib;
    let data_dir = config.data_dir.clone();

    // A node that must be rebuilt records this in its data directory, and stops. The rebuild continues at the next start.
    // If the record is there already, this process is that next start.
    let was_restarted = needs_restart(&data_dir);
    let node = Node::start(config, FEATURES).await.inspect_err(|error| {
        // If the last restart has not helped, another one wouldn't either.
        if !was_restarted {
            restart_for_rebuild(&data_dir, error);
        }
    })?;
    tracing::info!(grpc = %node.grpc_addr, %http, etcd = node.port_addrs.get("etcd").map(display), temporal = node.port_addrs.get("temporal").map(display), tls, memory_mib, "the node has started");
    listeners.set_node(&node);

    // Serve until a signal arrives or the node fails.
    let failed = tokio::select! {
        () = stop.cancelled() => None,
        error = node.failed() => Some(error),
    };
    match &failed {
        None => tracing::info!("stopping"),
        Some(error) => tracing::error!(%error, "the node has failed and is stopping"),
    }

    // Shut down cleanly in both cases. The failure is more important than an error of the shutdown.
    stop.cancel();
    let stopped = node.shutdown().await;
    listeners.finish().await;
    if let Some(error) = failed {
        restart_for_rebuild(&data_dir, &error);
        return Err(error.into());
    }
    stopped?;
    tracing::info!("stopped");
    Ok(Exit::Success)
}

/// Replaces the process with the same command if the node has stopped in order to be rebuilt.
fn restart_for_rebuild(data_dir: &Path, cause: &Error) {
    if needs_restart(data_dir) {
        tracing::warn!(%cause, "restarting to rebuild this node");
        crate::logging::background_writer::flush();
        let error = crate::serve::allocator::restart(&[]);
        tracing::error!(%error, "can't restart: start the node again");
    }
}

/// Activates the injected bug that `KVORUM_BUG` names. Tests use this to prove that they detect the bug.
fn inject_bug() -> Result<()> {
    use kvorum_types::bugs;
    let Some(name) = variable("KVORUM_BUG") else {
        return Ok(());
    };
    if !bugs::ARE_INCLUDED {
        return Err(Error::invalid(format!(
            "KVORUM_BUG={name} has no effect in a release build: unset it, or use a development build"
        )));
    }
    let bug = kvorum_server::injected_bug(&name)
        .map_err(|error| Error::invalid(format!("KVORUM_BUG={error}")))?;
    tracing::warn!(
        bug = %bug.name(),
        "running with an injected bug, for tests only: this node may lose data"
    );
    bugs::set_for_process(bug);
    Ok(())
}
