//! The newest log events of this process, without keys or values, for the archive of `kvorum doctor`.
//!
//! Messages never contain data, but fields can: for example, an error may name a key. So only the fields in a list
//! are kept.

use std::collections::VecDeque;
use std::fmt::{Debug, Write};
use std::time::SystemTime;

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use crate::tuning::MAX_RECENT_LOG_EVENTS;

const MAX_EVENT_CHARS: usize = 500;
const KEPT_FIELDS: [&str; 18] = [
    "absorbed",
    "action",
    "cluster",
    "evidence",
    "from",
    "group",
    "groups",
    "grpc",
    "is_quarantined",
    "kind",
    "leader",
    "memory_mib",
    "node",
    "shard",
    "shards",
    "to",
    "took",
    "took_ms",
];

static EVENTS: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Keeps kvorum's own events from the level INFO upwards.
pub struct RecentLog;

impl<S: Subscriber> Layer<S> for RecentLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let target = event.metadata().target();
        if level > Level::INFO || !target.starts_with("kvorum_") {
            return;
        }
        let mut line = format!(
            "{} {level} {target}:",
            humantime::format_rfc3339_millis(SystemTime::now())
        );
        event.record(&mut |field: &Field, value: &dyn Debug| {
            // Writing to a String can't fail.
            let _ = match field.name() {
                "message" => write!(line, " {value:?}"),
                name if KEPT_FIELDS.contains(&name) => write!(line, " {name}={value:?}"),
                name => write!(line, " {name}=(omitted)"),
            };
        });
        let line = kvorum_types::escape_controls(&line);
        let mut events = EVENTS.lock();
        if events.len() == MAX_RECENT_LOG_EVENTS {
            events.pop_front();
        }
        events.push_back(line.chars().take(MAX_EVENT_CHARS).chain(['\n']).collect());
    }
}

/// Returns the events, oldest first.
pub fn text() -> String {
    EVENTS.lock().iter().map(String::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::prelude::*;

    #[test]
    fn only_the_newest_events_and_the_listed_fields_are_kept() {
        tracing::subscriber::with_default(tracing_subscriber::registry().with(RecentLog), || {
            for shard in 0..=MAX_RECENT_LOG_EVENTS {
                tracing::warn!(
                    shard,
                    error = "the key user/ada is locked",
                    "a write failed"
                );
            }
        });
        let text = text();
        assert_eq!(text.lines().count(), MAX_RECENT_LOG_EVENTS);
        assert!(
            text.ends_with("a write failed shard=1000 error=(omitted)\n")
                && !text.contains("user/ada")
        );
    }
}
