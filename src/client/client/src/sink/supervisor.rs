//! The task of a sink or a projection. It runs the driver whenever this process is the active one.

use tokio::time::{Instant, sleep};

use super::driver::Driver;
use super::registration::Registration;
use super::status::SinkState;
use kvorum_routing::retry::is_transient;
use kvorum_types::{Error, ErrorKind, Result};

/// Runs the driver until there is a permanent error, and publishes that error.
pub(super) async fn run(mut driver: Driver) {
    let Some(registration) = driver.registration.clone() else {
        // A projection has no lease, because its checkpoint names its owner.
        let Err(error) = driver.run().await;
        publish_end(&driver, error);
        return;
    };

    let Err(mut error) = match driver.dead_letters.clone() {
        None => run_with_lease(&mut driver, &registration).await,
        Some(dead_letters) => tokio::select! {
            failed = run_with_lease(&mut driver, &registration) => failed,
            failed = dead_letters.keep_counting() => failed,
        },
    };
    if error.kind == ErrorKind::TooOld {
        add_advice(&mut driver, &mut error).await;
    }
    publish_end(&driver, error);
    registration.release(SinkState::Failed).await;
}

/// Says what to do about a target at which the sink can't continue. Advises a rebuild only if it would not be refused
/// because of foreign rows.
async fn add_advice(driver: &mut Driver, error: &mut Error) {
    let advice = match driver.check_no_foreign_rows().await {
        Ok(()) => format!(
            "First check that the source is the right cluster and has the data, because the target may be the last \
             copy. To delete the sink's rows and copy them again, run `kvorum sink run {} --rebuild` with the same options",
            driver.sink.name
        ),
        Err(obstacle) => format!("The rows can't be copied again: {}", obstacle.message),
    };
    error.message += &format!(". Nothing was skipped. {advice}");
}

fn publish_end(driver: &Driver, error: Error) {
    tracing::warn!(name = driver.sink.name, error = %error.without_values(), "changes are no longer applied");
    let mut status = driver.progress.status.lock();
    status.retry_error = None;
    status.ended = Some(error);
}

/// Runs the driver whenever this process has the lease, until there is a permanent error.
async fn run_with_lease(driver: &mut Driver, registration: &Registration) -> Result<!> {
    // A rebuild takes the lease from the active process, but only once.
    let mut takes_over = driver.sink.rebuild;
    if takes_over {
        check_rebuild(driver).await?;
    }
    loop {
        let expiry = Instant::now() + registration.lease();
        match registration.acquire(&driver.sink, takes_over).await {
            Ok(true) => {
                takes_over = false;
                tokio::select! {
                    // After a pause of the process, the expiry is noticed before the driver continues.
                    biased;
                    lost = registration.renew(expiry) => lost?,
                    failed = driver.run() => return failed,
                }
                tracing::warn!(
                    sink = driver.sink.name,
                    "the lease has ended; waiting to take over again"
                );
                driver.progress.status.lock().state = SinkState::Standby;
            }
            Ok(false) => {}
            Err(error) if is_transient(&error) => {
                driver.progress.status.lock().retry_error = Some(error);
            }
            Err(error) => return Err(error),
        }
        sleep(registration.interval()).await;
    }
}

/// Runs before the takeover, so that a refused rebuild changes nothing, and doesn't disturb the active process.
async fn check_rebuild(driver: &mut Driver) -> Result<()> {
    loop {
        match driver.check_source_can_replace_target().await {
            Err(error) if is_transient(&error) => {
                tracing::warn!(sink = driver.sink.name, %error, "can't check the rows before the rebuild; retrying");
                driver.progress.status.lock().retry_error = Some(error);
            }
            checked => return checked,
        }
        sleep(driver.options.backoff.next_delay()).await;
    }
}
