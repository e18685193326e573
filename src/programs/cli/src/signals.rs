//! The signals and other events that stop a long-running command.

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use kvorum_types::{Error, Result};

fn listen(kind: SignalKind) -> Result<Signal> {
    signal(kind)
        .map_err(|error| Error::unavailable(format!("can't install a signal handler: {error}")))
}

/// Returns a token that is cancelled at the first SIGTERM or SIGINT.
pub fn stop_on_signals() -> Result<CancellationToken> {
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    let stop = CancellationToken::new();
    let trigger = stop.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        trigger.cancel();
    });
    Ok(stop)
}

/// Service managers send SIGHUP after they have renewed a certificate. The node reads these files every second anyway.
pub fn survive_hangups() -> Result<()> {
    let mut hangups = listen(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            tracing::info!(
                "received SIGHUP: changed certificates are reloaded within a second; other settings need a restart"
            );
        }
    });
    Ok(())
}

/// Cancels `stop` at the end of standard input. Reads on a separate thread, because a blocked read on a
/// thread of the runtime would delay the runtime's shutdown.
pub fn stop_on_stdin_eof(stop: CancellationToken) -> Result<()> {
    let wait = move || {
        // An error also ends the input.
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        stop.cancel();
    };
    let thread = std::thread::Builder::new()
        .name("stdin".to_string())
        .spawn(wait);
    thread.map(|_| ()).map_err(|error| {
        Error::unavailable(format!(
            "can't start the thread for standard input: {error}"
        ))
    })
}
