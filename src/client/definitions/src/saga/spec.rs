//! A saga definition as users write it, in JSON, YAML or Rust.
//!
//! A [`SagaSpec`] holds a definition as it was written. Its [`check`](SagaSpec::check) validates it and
//! returns the [`Definition`](super::Definition) that the saga engine uses.

use std::fmt;

use serde::de::value::{MapAccessDeserializer, StringDeserializer};
use serde::de::{DeserializeSeed, Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// Entry point for defining a saga in Rust.
pub struct Saga;

impl Saga {
    /// Begins the definition of one version of a saga. Versions exist side by side: a running saga keeps the
    /// version that it was started with.
    ///
    /// ```
    /// use kvorum_definitions::saga::{Saga, Step};
    ///
    /// let trip = Saga::define("trip", 1)
    ///     .step(Step::activity("flight").compensate_with("cancel-flight"))
    ///     .parallel([
    ///         Step::activity("hotel").compensate_with("cancel-hotel"),
    ///         Step::activity("car").compensate_with("cancel-car"),
    ///     ])
    ///     .step(Step::activity("payment").pivot().check_with("was-paid"))
    ///     .step(Step::txn("ledger"))
    ///     .check()?;
    /// assert_eq!(trip.steps().len(), 5);
    /// # Ok::<_, kvorum_types::Error>(())
    /// ```
    pub fn define(name: impl Into<String>, version: u32) -> SagaSpec {
        SagaSpec {
            name: name.into(),
            version,
            ..SagaSpec::default()
        }
    }
}

/// A saga definition that has not been validated yet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SagaSpec {
    /// The saga's name.
    pub name: String,
    /// The version of the definition, from 1.
    pub version: u32,
    /// The queue of all steps that don't set another queue. Default: a queue with the saga's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The time within which the pivot must be done, or the whole saga if it has no pivot. A saga that
    /// exceeds the limit is compensated. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// How long a saga is kept after it has ended. Default: seven days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
    /// The order in which steps are compensated.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compensation_order: CompensationOrder,
    /// The steps, in the order in which they run.
    pub steps: Vec<StageSpec>,
}

/// The order in which steps are compensated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompensationOrder {
    /// Stage by stage, from the last to the first.
    #[default]
    Reverse,
    /// All steps at the same time.
    Parallel,
}

/// A stage of a saga: one step, or several that run in parallel.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(untagged)]
pub enum StageSpec {
    /// Several steps. The next stage starts once all of them are done.
    Parallel(Parallel),
    /// One step.
    Step(Box<Step>),
}

impl<'de> Deserialize<'de> for StageSpec {
    /// Parses several parallel steps if the first field is `parallel`, and a single step otherwise. Errors have the
    /// position of the invalid field. The code that Serde derives for untagged enums loses it.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(StageVisitor)
    }
}

struct StageVisitor;

impl<'de> Visitor<'de> for StageVisitor {
    type Value = StageSpec;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("the fields of a step, or the field `parallel`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut rest: A) -> Result<StageSpec, A::Error> {
        let Some(name) = rest.next_key::<String>()? else {
            return Err(A::Error::missing_field("name"));
        };
        let is_parallel = name == "parallel";
        let first_name = Some(name);
        let fields = MapAccessDeserializer::new(StageFields { first_name, rest });
        if is_parallel {
            Deserialize::deserialize(fields).map(StageSpec::Parallel)
        } else {
            Deserialize::deserialize(fields).map(StageSpec::Step)
        }
    }
}

/// The fields of a stage, after the name of the first one has been read.
struct StageFields<A> {
    first_name: Option<String>,
    rest: A,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for StageFields<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, A::Error> {
        match self.first_name.take() {
            Some(name) => seed.deserialize(StringDeserializer::new(name)).map(Some),
            None => self.rest.next_key_seed(seed),
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.rest.next_value_seed(seed)
    }
}

/// Steps that run in parallel.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Parallel {
    /// The steps.
    pub parallel: Vec<Step>,
}

/// A step of a saga. Exactly one of `activity`, `txn`, `sleep_ms`, `signal` and `child` must be set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    /// The step's name, unique within the saga.
    pub name: String,
    /// The name of the handler that runs the step as an activity. A worker calls it at least once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activity: Option<String>,
    /// The name of the handler that runs the step as a transaction in this store. A worker calls it, and the
    /// transaction takes effect exactly once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub txn: Option<String>,
    /// How long the step sleeps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep_ms: Option<u64>,
    /// The name of the signal that the step waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<String>,
    /// The child saga that the step runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub child: Option<ChildSaga>,
    /// The task that undoes the step. Only for activities, transactions and child sagas before the pivot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compensation: Option<TaskSpec>,
    /// Whether the step is the pivot: once it is done, the saga is never compensated, and all later steps
    /// must succeed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pivot: bool,
    /// The activity that finds out whether the pivot took effect. It runs if the outcome of the pivot is
    /// unknown, and returns `true` or `false`. Only for a pivot that is an activity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<TaskSpec>,
    /// The queue that workers poll for the step. Default: the saga's queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The retry policy of the activity or transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetryPolicy>,
    /// The timeouts of the activity or transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeouts: Option<Timeouts>,
    /// How long the step waits for its signal before it fails. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

/// The child saga that a step runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChildSaga {
    /// The name of the child's definition.
    pub saga: String,
    /// The version of the child's definition. Default: the newest version at the time the child is started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u32>,
}

/// How workers execute the compensation or the check of a step. Exactly one of `activity` and `txn` must be
/// set.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TaskSpec {
    /// The name of the handler that runs the task as an activity, at least once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activity: Option<String>,
    /// The name of the handler that runs the task as a transaction in this store. The transaction takes
    /// effect exactly once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub txn: Option<String>,
    /// The queue that workers poll for the task. Default: the saga's queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The retry policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetryPolicy>,
    /// The timeouts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeouts: Option<Timeouts>,
}

/// The policy for retrying a failed task. In JSON and YAML, a missing field has the value from
/// [`RetryPolicy::default`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RetryPolicy {
    /// The backoff after the first attempt. Default: 1 second.
    pub initial_ms: u64,
    /// The size of each backoff relative to the previous one, in percent. Default: 200, which doubles it each
    /// time.
    pub factor_percent: u32,
    /// The longest backoff. Default: 100 seconds.
    pub max_ms: u64,
    /// The number of attempts after which the task fails permanently. Default: 0, no limit.
    pub max_attempts: u32,
    /// The kinds of failures ([`Failure::kind`](super::Failure)) that are not retried.
    pub final_kinds: Vec<String>,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            initial_ms: 1_000,
            factor_percent: 200,
            max_ms: 100_000,
            max_attempts: 0,
            final_kinds: Vec::new(),
        }
    }
}

/// How long a task may take. In JSON and YAML, a missing field has the value from [`Timeouts::default`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timeouts {
    /// The limit for one attempt, starting at its dispatch. When the limit is reached, the worker's lease
    /// expires and another attempt may start. Default: 1 minute.
    pub start_to_close_ms: u64,
    /// The limit for all attempts together, including the backoffs between them. Default: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule_to_close_ms: Option<u64>,
    /// The maximum time between two heartbeats of the worker. The attempt fails if no heartbeat arrives in
    /// this time. Default: the worker does not have to send heartbeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_ms: Option<u64>,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            start_to_close_ms: 60_000,
            schedule_to_close_ms: None,
            heartbeat_ms: None,
        }
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl SagaSpec {
    /// Sets the queue of all steps that don't set another queue.
    #[must_use]
    pub fn queue(self, queue: impl Into<String>) -> Self {
        Self {
            queue: Some(queue.into()),
            ..self
        }
    }

    /// Sets the time within which the saga must complete its pivot, or all steps if it has no pivot.
    #[must_use]
    pub fn timeout_ms(self, timeout_ms: u64) -> Self {
        Self {
            timeout_ms: Some(timeout_ms),
            ..self
        }
    }

    /// Sets how long a saga is kept after it has ended.
    #[must_use]
    pub fn retention_ms(self, retention_ms: u64) -> Self {
        Self {
            retention_ms: Some(retention_ms),
            ..self
        }
    }

    /// Sets the order in which steps are compensated.
    #[must_use]
    pub fn compensation_order(self, compensation_order: CompensationOrder) -> Self {
        Self {
            compensation_order,
            ..self
        }
    }

    /// Adds a step.
    #[must_use]
    pub fn step(mut self, step: Step) -> Self {
        self.steps.push(StageSpec::Step(Box::new(step)));
        self
    }

    /// Adds steps that run in parallel.
    #[must_use]
    pub fn parallel(mut self, steps: impl IntoIterator<Item = Step>) -> Self {
        self.steps.push(StageSpec::Parallel(Parallel {
            parallel: steps.into_iter().collect(),
        }));
        self
    }
}

impl Step {
    fn named(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Creates a step that a worker runs at least once. The handler has the same name as the step.
    pub fn activity(name: impl Into<String>) -> Self {
        let name = name.into();
        Self {
            activity: Some(name.clone()),
            ..Self::named(name)
        }
    }

    /// Creates a step that a worker runs in a transaction of this store, so that it takes effect exactly
    /// once. The handler has the same name as the step.
    pub fn txn(name: impl Into<String>) -> Self {
        let name = name.into();
        Self {
            txn: Some(name.clone()),
            ..Self::named(name)
        }
    }

    /// Creates a step that sleeps.
    pub fn sleep_ms(name: impl Into<String>, sleep_ms: u64) -> Self {
        Self {
            sleep_ms: Some(sleep_ms),
            ..Self::named(name)
        }
    }

    /// Creates a step that waits for a signal.
    pub fn signal(name: impl Into<String>, signal: impl Into<String>) -> Self {
        Self {
            signal: Some(signal.into()),
            ..Self::named(name)
        }
    }

    /// Creates a step that runs a child saga. The child uses the newest version of its definition.
    pub fn child(name: impl Into<String>, saga: impl Into<String>) -> Self {
        Self {
            child: Some(ChildSaga {
                saga: saga.into(),
                version: None,
            }),
            ..Self::named(name)
        }
    }

    /// Sets the name of the handler. Default: the step's name.
    #[must_use]
    pub fn handler(mut self, handler: impl Into<String>) -> Self {
        if self.txn.is_some() {
            self.txn = Some(handler.into())
        } else {
            self.activity = Some(handler.into())
        }
        self
    }

    /// Sets the handler of an activity that undoes the step.
    #[must_use]
    pub fn compensate_with(self, handler: impl Into<String>) -> Self {
        self.compensation(TaskSpec {
            activity: Some(handler.into()),
            ..TaskSpec::default()
        })
    }

    /// Sets the handler of a transaction that undoes the step.
    #[must_use]
    pub fn compensate_with_txn(self, handler: impl Into<String>) -> Self {
        self.compensation(TaskSpec {
            txn: Some(handler.into()),
            ..TaskSpec::default()
        })
    }

    /// Sets the task that undoes the step, with its own queue, retry policy and timeouts.
    #[must_use]
    pub fn compensation(self, compensation: TaskSpec) -> Self {
        Self {
            compensation: Some(compensation),
            ..self
        }
    }

    /// Makes the step the pivot: once it is done, the saga is never compensated.
    #[must_use]
    pub fn pivot(self) -> Self {
        Self {
            pivot: true,
            ..self
        }
    }

    /// Sets the handler of an activity that finds out whether the pivot took effect.
    #[must_use]
    pub fn check_with(self, handler: impl Into<String>) -> Self {
        Self {
            check: Some(TaskSpec {
                activity: Some(handler.into()),
                ..TaskSpec::default()
            }),
            ..self
        }
    }

    /// Sets the queue that workers poll for the step.
    #[must_use]
    pub fn queue(self, queue: impl Into<String>) -> Self {
        Self {
            queue: Some(queue.into()),
            ..self
        }
    }

    /// Sets the retry policy.
    #[must_use]
    pub fn retry(self, retry: RetryPolicy) -> Self {
        Self {
            retry: Some(retry),
            ..self
        }
    }

    /// Sets the timeouts.
    #[must_use]
    pub fn timeouts(self, timeouts: Timeouts) -> Self {
        Self {
            timeouts: Some(timeouts),
            ..self
        }
    }

    /// Sets how long the step waits for its signal before it fails.
    #[must_use]
    pub fn timeout_ms(self, timeout_ms: u64) -> Self {
        Self {
            timeout_ms: Some(timeout_ms),
            ..self
        }
    }
}
