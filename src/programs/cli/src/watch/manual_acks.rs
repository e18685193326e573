//! `--ack manual`: the tokens that are printed with events, and whether the user has acknowledged all of them.

use super::consumer::AckToken;
use super::print::AckTokens;
use kvorum_client::{Client, Consumer, Cursor};
use kvorum_types::{Error, ErrorKind, Result};

/// Tracks which stored positions mean that the user has acknowledged all printed events.
pub struct ManualAcks {
    epoch: u64,
    caught_up: CaughtUpPosition,
}

/// The position that the cluster stores once the user has acknowledged all printed events.
enum CaughtUpPosition {
    /// The cursor of the last printed event, or the consumer's initial position.
    At(Cursor),
    /// An idle advance was requested after the last printed event. It may have failed, so the cluster stores either
    /// of these positions.
    Advancing { from: Cursor, to: Cursor },
}

impl ManualAcks {
    pub fn new(consumer: &Consumer) -> Self {
        Self {
            epoch: consumer.epoch(),
            caught_up: CaughtUpPosition::At(consumer.cursor()),
        }
    }

    /// Returns the tokens to print with the event at `cursor`.
    ///
    /// A transaction has one line for each change, and must not be acknowledged until all of them are handled. So only
    /// its last line has the token `after`. The other lines have `before`, which acknowledges only the earlier events.
    pub fn tokens(&self, cursor: &Cursor) -> AckTokens {
        let previous = match &self.caught_up {
            CaughtUpPosition::At(position) => position,
            CaughtUpPosition::Advancing { to, .. } => to,
        };
        let token = |cursor: &Cursor| AckToken {
            epoch: Some(self.epoch),
            cursor: cursor.clone(),
        };
        AckTokens {
            before: token(previous),
            after: token(cursor),
        }
    }

    pub fn record_printed(&mut self, cursor: Cursor) {
        self.caught_up = CaughtUpPosition::At(cursor);
    }

    pub fn record_idle_advance(&mut self, from: Cursor, to: Cursor) {
        self.caught_up = CaughtUpPosition::Advancing { from, to };
    }

    /// Returns the consumer's stored position if all printed events have been acknowledged. Only then may the
    /// consumer be advanced while it is idle. Returns `None` if an event has not been acknowledged, or if the
    /// position can't be read at the moment.
    ///
    /// # Errors
    /// `Denied` if another process has opened the consumer; `Invalid` if the consumer was dropped.
    pub async fn position_if_caught_up(
        &self,
        client: &Client,
        consumer: &Consumer,
    ) -> Result<Option<Cursor>> {
        let name = consumer.name();
        let record = match client.connection().find_consumer(name).await {
            Err(error) if error.kind == ErrorKind::Unavailable => return Ok(None),
            record => record?.ok_or_else(|| {
                Error::invalid(format!(
                    "consumer {name} was dropped: run `watch` again to create it"
                ))
            })?,
        };
        if record.epoch != consumer.epoch() {
            let message =
                format!("another process has opened consumer {name}: stop one of the two");
            return Err(Error::denied(message));
        }

        let is_stored = |cursor: &Cursor| cursor.encode() == record.cursor;
        Ok(match &self.caught_up {
            CaughtUpPosition::At(position) if is_stored(position) => Some(position.clone()),
            CaughtUpPosition::Advancing { from, .. } if is_stored(from) => Some(from.clone()),
            CaughtUpPosition::Advancing { to, .. } if is_stored(to) => Some(to.clone()),
            _ => None,
        })
    }
}
