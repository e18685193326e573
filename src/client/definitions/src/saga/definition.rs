//! A validated saga definition.

use std::ops::Range;

use super::spec::{CompensationOrder, SagaSpec, StageSpec, Step, TaskSpec};
use super::{RetryPolicy, Timeouts};
use crate::saga::limits::{MAX_SAGA_DEFINITION_BYTES, MAX_SAGA_STEPS, MAX_SAGA_WAIT_MS};
use kvorum_types::json::parse_json;
use kvorum_types::{Error, Result, limits};

const DEFAULT_RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// How workers execute a task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskDefinition {
    /// The name of the handler that the worker runs.
    pub handler: String,
    /// Whether the handler runs in a transaction of this store.
    pub is_txn: bool,
    /// The queue that workers poll for the task.
    pub queue: String,
    /// The policy for retrying failed attempts.
    pub retry: RetryPolicy,
    /// How long attempts may take.
    pub timeouts: Timeouts,
}

/// What a step does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StepKind {
    /// A worker executes a task.
    Task(TaskDefinition),
    /// The saga sleeps.
    Sleep {
        /// The duration.
        sleep_ms: u64,
    },
    /// The saga waits for a signal.
    Signal {
        /// The signal's name.
        signal: String,
        /// How long the saga waits before the step fails; `None` for no limit.
        timeout_ms: Option<u64>,
    },
    /// The saga runs a child saga.
    Child {
        /// The name of the child's definition.
        saga: String,
        /// The version of the child's definition; `None` for the newest.
        version: Option<u32>,
    },
}

/// A step of a saga.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StepDefinition {
    /// The step's name, unique within the saga.
    pub name: String,
    /// What the step does.
    pub kind: StepKind,
    /// The task that undoes the step.
    pub compensation: Option<TaskDefinition>,
    /// Whether the step is the pivot: once it is done, the saga is never compensated.
    pub is_pivot: bool,
    /// The task that finds out whether the pivot took effect.
    pub check: Option<TaskDefinition>,
    /// The index of the step's stage. Steps of one stage run in parallel.
    pub stage: usize,
}

/// A validated saga definition. Its steps are grouped into stages, which run one after the other.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Definition {
    spec: SagaSpec,
    steps: Vec<StepDefinition>,
    stages: Vec<Range<usize>>,
    pivot: Option<usize>,
}

impl SagaSpec {
    /// Validates the definition.
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition has an error. The message says how to correct it.
    pub fn check(self) -> Result<Definition> {
        Definition::new(self)
    }
}

impl Definition {
    /// Validates a definition.
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition has an error. The message says how to correct it.
    pub fn new(spec: SagaSpec) -> Result<Self> {
        check_name("the saga", &spec.name)?;
        if spec.version == 0 {
            return Err(Error::invalid(format!(
                "saga {} has version 0: versions start at 1",
                spec.name
            )));
        }

        let queue = spec.queue.clone().unwrap_or_else(|| spec.name.clone());
        check_name("the queue", &queue)?;
        check_ms("timeout_ms", spec.timeout_ms, 1)?;
        check_ms("retention_ms", spec.retention_ms, 0)?;
        let mut steps = Vec::new();
        let mut stages = Vec::new();
        for stage in &spec.steps {
            let in_stage = match stage {
                StageSpec::Parallel(parallel) => parallel.parallel.as_slice(),
                StageSpec::Step(step) => std::slice::from_ref(&**step),
            };
            if in_stage.is_empty() {
                return Err(Error::invalid(
                    "`parallel` has no steps: add at least one, or remove it",
                ));
            }
            let first = steps.len();
            for step in in_stage {
                steps.push(check_step(step, &queue, stages.len())?);
            }
            stages.push(first..steps.len());
        }

        if steps.is_empty() || steps.len() > MAX_SAGA_STEPS {
            return Err(Error::invalid(format!(
                "saga {} has {} steps, but must have 1 to {}: move steps into child sagas if there are too \
                 many",
                spec.name,
                steps.len(),
                MAX_SAGA_STEPS
            )));
        }

        let pivot = check_all_steps(&steps, &stages)?;
        Ok(Self {
            spec,
            steps,
            stages,
            pivot,
        })
    }

    /// Parses and validates a definition in JSON.
    ///
    /// # Errors
    ///
    /// `Invalid` if the JSON is malformed, is too large or has an unknown field, or if the definition has an
    /// error.
    pub fn from_json(json: &str) -> Result<Self> {
        if json.len() > MAX_SAGA_DEFINITION_BYTES {
            return Err(Error::invalid(format!(
                "the saga definition has {} bytes, over the limit of {}: move steps into child sagas",
                json.len(),
                MAX_SAGA_DEFINITION_BYTES
            )));
        }
        let spec = parse_json::<SagaSpec>(json.as_bytes()).map_err(|error| {
            Error::invalid(format!(
                "invalid saga definition: {error}; docs/guides/sagas.md describes the fields"
            ))
        })?;
        Self::new(spec)
    }

    /// Returns the definition as JSON. [`from_json`](Self::from_json) parses it.
    pub fn to_json(&self) -> String {
        // Serializing strings, numbers and lists can't fail.
        serde_json::to_string(&self.spec).unwrap_or_default()
    }

    /// Returns the definition as the user wrote it.
    pub fn spec(&self) -> &SagaSpec {
        &self.spec
    }

    /// Returns the saga's name.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns the version of the definition.
    pub fn version(&self) -> u32 {
        self.spec.version
    }

    /// Returns all steps, in the order in which they were written.
    pub fn steps(&self) -> &[StepDefinition] {
        &self.steps
    }

    /// Returns a step by its index; `None` if there is no such step.
    pub fn step(&self, step: usize) -> Option<&StepDefinition> {
        self.steps.get(step)
    }

    /// Returns the index of the step with the given name.
    pub fn find(&self, name: &str) -> Option<usize> {
        self.steps.iter().position(|step| step.name == name)
    }

    /// Returns the indexes of a stage's steps; an empty range if there is no such stage.
    pub fn stage(&self, stage: usize) -> Range<usize> {
        self.stages
            .get(stage)
            .cloned()
            .unwrap_or(self.steps.len()..self.steps.len())
    }

    /// Returns the number of stages.
    pub fn stage_count(&self) -> usize {
        self.stages.len()
    }

    /// Returns the index of the pivot. Once it is done, the saga is never compensated.
    pub fn pivot(&self) -> Option<usize> {
        self.pivot
    }

    /// Returns the order in which steps are compensated.
    pub fn compensation_order(&self) -> CompensationOrder {
        self.spec.compensation_order
    }

    /// Returns the maximum time from the start of the saga until its pivot is done. If the saga has no pivot,
    /// all steps must be done within this time.
    pub fn timeout_ms(&self) -> Option<u64> {
        self.spec.timeout_ms
    }

    /// Returns how long a saga is kept after it has ended.
    pub fn retention_ms(&self) -> u64 {
        self.spec.retention_ms.unwrap_or(DEFAULT_RETENTION_MS)
    }
}

/// Checks a name in a definition, such as the name of a saga or a step. A name has 1 to 64 ASCII letters,
/// digits, `-`, `_` and `.`. `what` describes the named item in the error message, for example `the saga`.
///
/// # Errors
///
/// `Invalid` if the name is empty, too long, or has other characters.
pub fn check_name(what: &str, name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty() || name.len() > limits::MAX_NAME_BYTES || !name.chars().all(is_allowed) {
        return Err(Error::invalid(format!(
            "{what} is named {:?}: a name has 1 to {} letters, digits, -, _ and .",
            name.chars()
                .take(limits::MAX_NAME_BYTES + 1)
                .collect::<String>(),
            limits::MAX_NAME_BYTES
        )));
    }
    Ok(())
}

fn check_ms(what: &str, value_ms: Option<u64>, min: u64) -> Result<()> {
    match value_ms {
        Some(value) if !(min..=MAX_SAGA_WAIT_MS).contains(&value) => Err(Error::invalid(format!(
            "{what} is {value}: it must be {min} to {} milliseconds (ten years)",
            MAX_SAGA_WAIT_MS
        ))),
        _ => Ok(()),
    }
}

fn check_step(step: &Step, queue: &str, stage: usize) -> Result<StepDefinition> {
    check_name("a step", &step.name)?;
    check_combination(step)?;
    let kind = check_kind(step, queue)?;

    let check_optional = |task: &Option<TaskSpec>| match task {
        Some(task) => check_task(&step.name, task, queue).map(Some),
        None => Ok(None),
    };
    let compensation = check_optional(&step.compensation)?;
    let check = check_optional(&step.check)?;
    if check.as_ref().is_some_and(|check| check.is_txn) {
        return Err(invalid_step(
            step,
            "its `check` must be an `activity`, not a `txn`",
        ));
    }

    Ok(StepDefinition {
        name: step.name.clone(),
        kind,
        compensation,
        is_pivot: step.pivot,
        check,
        stage,
    })
}

fn invalid_step(step: &Step, why: &str) -> Error {
    Error::invalid(format!("step {}: {why}", step.name))
}

/// Checks that a step has exactly one kind, and only the fields that apply to this kind.
fn check_combination(step: &Step) -> Result<()> {
    let invalid = |why: &str| Err(invalid_step(step, why));
    let kinds = [
        step.activity.is_some(),
        step.txn.is_some(),
        step.sleep_ms.is_some(),
        step.signal.is_some(),
        step.child.is_some(),
    ];
    let count = kinds.iter().filter(|is_set| **is_set).count();
    if count != 1 {
        return invalid(&format!(
            "it has {count} of `activity`, `txn`, `sleep_ms`, `signal` and `child`, but needs exactly one"
        ));
    }
    let is_task = step.activity.is_some() || step.txn.is_some();
    if !is_task && (step.queue.is_some() || step.retry.is_some() || step.timeouts.is_some()) {
        return invalid(
            "`queue`, `retry` and `timeouts` only apply to `activity` and `txn` steps: remove them",
        );
    }
    if step.signal.is_none() && step.timeout_ms.is_some() {
        return invalid("`timeout_ms` only applies to `signal` steps: use `timeouts`");
    }
    if (step.sleep_ms.is_some() || step.signal.is_some())
        && (step.compensation.is_some() || step.pivot)
    {
        return invalid(
            "a `sleep_ms` or `signal` step can't have a compensation or be the pivot, since it has no effect",
        );
    }
    if step.pivot && step.compensation.is_some() {
        return invalid(
            "the pivot can't have a compensation: once it is done, the saga only goes forward",
        );
    }
    if step.child.is_some() && step.pivot {
        return invalid("a child saga can't be the pivot, since it may be compensated itself");
    }
    if step.check.is_some() && (!step.pivot || step.txn.is_some()) {
        return invalid("`check` only applies to a pivot that is an `activity`: remove it");
    }
    Ok(())
}

fn check_kind(step: &Step, queue: &str) -> Result<StepKind> {
    let kind = if let Some(sleep_ms) = step.sleep_ms {
        check_ms(
            &format!("sleep_ms of step {}", step.name),
            Some(sleep_ms),
            0,
        )?;
        StepKind::Sleep { sleep_ms }
    } else if let Some(signal) = &step.signal {
        check_name("a signal", signal)?;
        check_ms(
            &format!("timeout_ms of step {}", step.name),
            step.timeout_ms,
            1,
        )?;
        StepKind::Signal {
            signal: signal.clone(),
            timeout_ms: step.timeout_ms,
        }
    } else if let Some(child) = &step.child {
        check_name("a child saga", &child.saga)?;
        if child.version == Some(0) {
            return Err(invalid_step(
                step,
                "its child saga has version 0: versions start at 1",
            ));
        }
        StepKind::Child {
            saga: child.saga.clone(),
            version: child.version,
        }
    } else {
        let task = TaskSpec {
            activity: step.activity.clone(),
            txn: step.txn.clone(),
            queue: step.queue.clone(),
            retry: step.retry.clone(),
            timeouts: step.timeouts.clone(),
        };
        StepKind::Task(check_task(&step.name, &task, queue)?)
    };
    Ok(kind)
}

fn check_task(step: &str, task: &TaskSpec, queue: &str) -> Result<TaskDefinition> {
    let (handler, is_txn) = match (&task.activity, &task.txn) {
        (Some(handler), None) => (handler, false),
        (None, Some(handler)) => (handler, true),
        (Some(_), Some(_)) | (None, None) => {
            return Err(Error::invalid(format!(
                "step {step}: a compensation or check needs exactly one of `activity` and `txn`"
            )));
        }
    };
    check_name("a handler", handler)?;
    let queue = task.queue.clone().unwrap_or_else(|| queue.to_owned());
    check_name("a queue", &queue)?;
    let retry = task.retry.clone().unwrap_or_default();
    let of_step = |what: &str| format!("{what} of step {step}");
    check_ms(&of_step("initial_ms"), Some(retry.initial_ms), 1)?;
    check_ms(&of_step("max_ms"), Some(retry.max_ms), 1)?;
    if !(100..=100_000).contains(&retry.factor_percent) {
        return Err(Error::invalid(format!(
            "factor_percent of step {step} is {}: it must be 100 (constant backoff) to 100000",
            retry.factor_percent
        )));
    }

    let timeouts = task.timeouts.clone().unwrap_or_default();
    check_ms(
        &of_step("start_to_close_ms"),
        Some(timeouts.start_to_close_ms),
        1,
    )?;
    check_ms(
        &of_step("schedule_to_close_ms"),
        timeouts.schedule_to_close_ms,
        1,
    )?;
    check_ms(&of_step("heartbeat_ms"), timeouts.heartbeat_ms, 1)?;
    Ok(TaskDefinition {
        handler: handler.clone(),
        is_txn,
        queue,
        retry,
        timeouts,
    })
}

/// Checks the rules that involve several steps. Returns the index of the pivot.
fn check_all_steps(steps: &[StepDefinition], stages: &[Range<usize>]) -> Result<Option<usize>> {
    for (index, step) in steps.iter().enumerate() {
        if steps[..index].iter().any(|before| before.name == step.name) {
            return Err(Error::invalid(format!(
                "two steps are named {}: step names must be unique",
                step.name
            )));
        }
    }

    let mut pivots = steps.iter().enumerate().filter(|(_, step)| step.is_pivot);
    let Some((pivot, step)) = pivots.next() else {
        return Ok(None);
    };
    if let Some((_, other)) = pivots.next() {
        return Err(Error::invalid(format!(
            "steps {} and {} are both pivots: a saga can have only one",
            step.name, other.name
        )));
    }
    if stages.get(step.stage).is_some_and(|stage| stage.len() > 1) {
        return Err(Error::invalid(format!(
            "the pivot {} runs in parallel with other steps: move it out of `parallel`, so that they are \
             done before it starts",
            step.name
        )));
    }
    if let Some(after) = steps
        .iter()
        .skip(pivot + 1)
        .find(|step| step.compensation.is_some())
    {
        return Err(Error::invalid(format!(
            "step {} has a compensation that would never run, since it comes after the pivot {}: move the \
             step before the pivot, or remove the compensation",
            after.name, step.name
        )));
    }
    Ok(Some(pivot))
}
