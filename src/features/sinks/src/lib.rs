//! Targets for sinks: PostgreSQL, NATS JetStream and webhooks.
