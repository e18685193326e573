// One run of a Temporal workflow: a timeline of its activities, timers, signals and children, and its history.

import { call } from "../api";
import { Badge, Card, type Column, Facts, Outcome, Page, Show, Table, Value, toneOf } from "../components";
import { count, plural, preciseTime, sentence } from "../format";
import { type Route, link, useAction, useData } from "../hooks";
import type { Payload, Session, WorkflowAction, WorkflowDetails, WorkflowEvent } from "../schema";
import { Actions, Timeline, type TimelineRow } from "../timeline";
import { Status } from "./workflows";

const POLL_MS = 3000;
/** Of a longer history, only the beginning is shown. */
const MAX_EVENTS = 1000;

const WARNINGS = {
  cancel: "The workflow is asked to stop, and can clean up first.",
  terminate: "The workflow ends immediately, and can't clean up.",
};

/** The events that begin a row of the timeline. */
const KINDS: Partial<Record<string, string>> = {
  "activity task scheduled": "activity",
  "timer started": "timer",
  "start child workflow execution initiated": "child",
  "workflow execution signaled": "signal",
};

type Target = { namespace: string; id: string; run?: string };

async function loadWorkflow(
  target: Target,
  signal: AbortSignal,
  previous?: WorkflowDetails,
): Promise<WorkflowDetails> {
  if (previous?.workflow.closed_unix_ms) return previous;
  const isFull = previous !== undefined && previous.events.length >= MAX_EVENTS;
  const run = previous?.workflow.run ?? target.run;
  const known_events = isFull ? Number.MAX_SAFE_INTEGER : previous?.event_count;
  let details = await call("GET workflow", { ...target, run, known_events }, signal);
  if (previous && (isFull || details.events.length === 0)) return { ...details, events: previous.events };
  while (details.next_page !== null && details.events.length < MAX_EVENTS) {
    const next = await call(
      "GET workflow",
      { ...target, run: details.workflow.run, page: details.next_page },
      signal,
    );
    details = { ...details, events: [...details.events, ...next.events], next_page: next.next_page };
  }
  return details;
}

function Payloads({ label, payloads }: { label: string; payloads: Payload[] }) {
  return (
    <>
      {payloads.map((value) => (
        <Value label={label} value={value} />
      ))}
    </>
  );
}

function Collapsed({ label, payloads = [] }: { label: string; payloads?: Payload[] }) {
  return payloads.length > 0 ? (
    <details>
      <summary>{label}</summary>
      <Payloads label={label} payloads={payloads} />
    </details>
  ) : null;
}

/** Converts an event that begins a row, and the later events that refer to it. */
function rowOf(
  first: WorkflowEvent,
  later: WorkflowEvent[],
  details: WorkflowDetails,
  endMs: number,
): TimelineRow {
  const kind = KINDS[first.event];
  const started = later.find(({ attempt }) => attempt !== null);
  const end = kind === "signal" ? first : later.find((event) => event !== started);
  // The history of an activity that is still being retried contains neither its attempts nor its errors.
  const pending =
    kind === "activity" && !end
      ? details.pending_activities.find(({ id }) => id === first.detail)
      : undefined;
  const outcome = end && (/(timed out|\w+)$/.exec(end.event)?.[0] ?? "");
  const isOpen = details.workflow.closed_unix_ms === null && details.events.length < MAX_EVENTS;
  const state =
    outcome ?? (pending?.error ? "retrying" : (pending?.state ?? (isOpen ? "waiting" : "unknown")));
  const attempts = started?.attempt ?? pending?.attempt;
  const error = end?.error ?? pending?.error ?? started?.error;
  return {
    name: first.name ?? "",
    summary: (
      <>
        <Badge state={state} />{" "}
        <span class="muted">
          {[kind, attempts && plural(attempts, "attempt")].filter(Boolean).join(", ")}
        </span>
      </>
    ),
    spans: [{ fromMs: first.unix_ms, toMs: end?.unix_ms ?? endMs, tone: toneOf(state), title: state }],
    details: (
      <>
        {error && <p class={state === "completed" ? "muted" : "error"}>Last error: {error}</p>}
        <Collapsed label="Input" payloads={first.payloads} />
        {end !== first && <Collapsed label="Result" payloads={end?.payloads} />}
      </>
    ),
  };
}

const HISTORY_COLUMNS: Column<WorkflowEvent>[] = [
  { title: "ID", kind: "number", cell: (event) => event.id },
  { title: "Time", cell: (event) => preciseTime(event.unix_ms).slice(5) },
  { title: "Event", cell: (event) => event.event },
  {
    title: "Details",
    kind: "wide",
    cell: ({ name, detail, error }) => [name, detail, error].filter(Boolean).join(", "),
  },
];

/** Describes the failure of the run's workflow tasks, if they fail. The history has only the first of several failures. */
function taskFailure({ workflow, task_attempt, events, event_count }: WorkflowDetails): string | undefined {
  const failures = (task_attempt ?? 1) - 1;
  if (failures === 0 && !workflow.is_failing) return undefined;
  const recorded = events.filter(({ event }) => /^workflow task (failed|timed out)$/.test(event)).at(-1);
  const cause = events.length >= event_count && recorded && (recorded.error || recorded.event);
  const attempts = failures > 0 ? plural(failures, "attempt") : "Several attempts";
  const summary = `The workflow makes no progress. ${attempts} of its task failed`;
  return cause ? `${summary}: ${cause}` : summary;
}

function Details({ namespace, details }: { namespace: string; details: WorkflowDetails }) {
  const { workflow, events, event_count } = details;
  const endMs = workflow.closed_unix_ms ?? details.now_unix_ms;
  const related = (first: WorkflowEvent) => events.filter(({ began_with }) => began_with === first.id);
  const rows = events
    .filter(({ event }) => KINDS[event])
    .map((first) => rowOf(first, related(first), details, endMs));
  const last = events.at(-1);
  const failure = taskFailure(details);
  const problem = failure ?? (last?.event.startsWith("workflow") && last.error);
  const facts = {
    Status: <Status status={workflow.status} isFailing={failure !== undefined} />,
    Type: workflow.type,
    "Task queue": workflow.task_queue,
    Started: preciseTime(workflow.started_unix_ms),
    Ended: workflow.closed_unix_ms && preciseTime(workflow.closed_unix_ms),
    Parent: workflow.parent && (
      <a href={link("workflow", { namespace, ...workflow.parent })}>{workflow.parent.id}</a>
    ),
    Run: workflow.run,
  };
  return (
    <>
      {problem && <p class="notice bad">{sentence(problem)}</p>}
      {events.length >= MAX_EVENTS && events.length < event_count && (
        <p class="notice warn">
          Only the first {count(events.length)} of {count(event_count)} events are shown. To see all, use{" "}
          <code>temporal workflow show</code>.
        </p>
      )}
      <div class="card">
        <Facts facts={facts} />
      </div>
      <Card title="Timeline">
        {rows.length > 0 ? (
          <Timeline rows={rows} fromMs={workflow.started_unix_ms} toMs={endMs} />
        ) : (
          <p class="empty">The workflow has no activities, timers, signals or children yet.</p>
        )}
      </Card>
      {events[0]?.payloads[0] && (
        <Card title="Input">
          <Payloads label="Input" payloads={events[0].payloads} />
        </Card>
      )}
      {last?.event === "workflow execution completed" && last.payloads[0] && (
        <Card title="Result">
          <Payloads label="Result" payloads={last.payloads} />
        </Card>
      )}
      <Card title="History">
        <Table label="History" columns={HISTORY_COLUMNS} rows={events} />
      </Card>
    </>
  );
}

function WorkflowView({ user, ...target }: Target & { user: Session["user"] }) {
  const loaded = useData<WorkflowDetails>(
    (signal, previous) => loadWorkflow(target, signal, previous),
    [],
    POLL_MS,
  );
  const outcome = useAction();
  const act = (action: WorkflowAction, { reason }: { reason?: string }, onDone: () => void) =>
    outcome.run(async () => {
      await call("POST workflow", { ...target, run: loaded.data?.workflow.run, action, reason });
      onDone();
      loaded.reload();
      return action === "cancel" ? "The cancellation was requested." : "The workflow was terminated.";
    });
  const actions = (
    <Actions
      noun="workflow"
      user={user}
      actions={loaded.data?.actions ?? []}
      warnings={WARNINGS}
      onAction={act}
    />
  );
  return (
    <Page title={`Workflow ${target.id}`} actions={actions}>
      <Outcome of={outcome} />
      <Show loaded={loaded}>{(details) => <Details namespace={target.namespace} details={details} />}</Show>
    </Page>
  );
}

export function WorkflowPage({
  query: { namespace = "default", id = "", run },
  session,
}: {
  query: Route["query"];
  session: Session;
}) {
  return (
    <WorkflowView
      key={JSON.stringify([namespace, id, run])}
      namespace={namespace}
      id={id}
      run={run}
      user={session.user}
    />
  );
}
