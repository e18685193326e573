// One saga: a timeline of its steps, its input, its history, and the actions of operators.

import { call } from "../api";
import {
  Badge,
  Card,
  type Column,
  Facts,
  Outcome,
  Page,
  Show,
  Table,
  type Tone,
  Value,
  toneOf,
} from "../components";
import { duration, plural, preciseTime, sentence } from "../format";
import { type Route, link, useAction, useData } from "../hooks";
import type { SagaAction, SagaDetails, SagaEvent, SagaResolution, SagaStep, Session } from "../schema";
import { Actions, type Span, Timeline, type TimelineRow } from "../timeline";

const POLL_MS = 2000;
/** Of a longer history, only the end is shown. */
const MAX_EVENTS = 1000;

const WARNINGS = {
  resolve: "The saga relies on your statement, and does not run the task again. This can't be undone.",
  cancel: "The steps that have taken effect will be compensated.",
  terminate: "The saga ends immediately. Its steps will not be compensated.",
};

/** These stay on the page while the saga continues, so they describe the request, not the state of the saga. */
const CONFIRMATIONS: Record<SagaAction, string> = {
  retry: "The retry was requested. The timeline shows its outcome.",
  resolve: "The step was resolved.",
  resume: "The saga was resumed.",
  pause: "The saga was paused.",
  cancel: "The cancellation was requested.",
  terminate: "The saga was terminated.",
};

/** Loads the saga, and the part of its history that is new. A saga that has ended never changes. */
async function loadSaga(id: string, signal: AbortSignal, previous?: SagaDetails): Promise<SagaDetails> {
  if (previous?.saga.closed_unix_ms) return previous;
  let history = previous?.history ?? [];
  for (;;) {
    const page = await call("GET saga", { id, history_from: (history.at(-1)?.number ?? -1) + 1 }, signal);
    history = [...history, ...page.history].slice(-MAX_EVENTS);
    if (page.history_next === null || page.history.length === 0) return { ...page, history };
  }
}

const ENDINGS: Partial<Record<string, Tone>> = {
  completed: "good",
  child_closed: "good",
  attempt_failed: "bad",
  failed: "bad",
  withdrawn: "plain",
  returned: "plain",
};

/** Converts the events of one task to its attempts. An attempt without an end lasts until `endMs`. */
function spansOf(events: SagaEvent[], endMs: number): Span[] {
  const spans: Span[] = [];
  for (const { event, unix_ms, attempt } of events) {
    const last = spans.at(-1);
    const tone = ENDINGS[event];
    if (event === "dispatched" || event === "waiting") {
      spans.push({
        fromMs: unix_ms,
        toMs: endMs,
        tone: "busy",
        title: attempt ? `Attempt ${attempt}` : "Waiting",
      });
    } else if (tone && last?.tone === "busy") {
      Object.assign(last, { toMs: unix_ms, tone });
    }
  }
  return spans;
}

function rowsOf(step: SagaStep, { history, now_unix_ms }: SagaDetails, endMs: number): TimelineRow[] {
  return (["action", "check", "compensation"] as const).flatMap((kind) => {
    const task = step[kind];
    if (!task || (kind !== "action" && task.status === "idle")) return [];
    const events = history.filter((event) => event.step === step.name && (event.task ?? "action") === kind);
    const isCall = kind !== "action" || step.kind === "activity" || step.kind === "txn";
    const notes = [
      kind === "action" && (step.is_pivot ? "pivot" : !isCall && step.kind),
      isCall && task.attempts > 0 && plural(task.attempts, "attempt"),
      task.status === "running" && task.worker && `on ${task.worker}`,
      task.status === "backoff" &&
        task.due_unix_ms &&
        `next in ${duration(Math.max(task.due_unix_ms - now_unix_ms, 0))}`,
      task.status !== "done" && task.is_outcome_unknown && "may have taken effect",
    ];
    const summary = (
      <>
        <Badge state={task.status} tone={task.status === "ready" ? "busy" : undefined} />{" "}
        <span class="muted">{notes.filter(Boolean).join(", ")}</span>
      </>
    );
    const details = (
      <>
        {task.error && <p class={task.status === "done" ? "muted" : "error"}>Last error: {task.error}</p>}
        {kind === "action" && step.output && step.output.size_bytes > 0 && (
          <details>
            <summary>Output</summary>
            <Value label={`Output of ${step.name}`} value={step.output} />
          </details>
        )}
      </>
    );
    const name = kind === "action" ? step.name : `${step.name} (${kind})`;
    return [{ name, summary, details, spans: spansOf(events, endMs) }];
  });
}

const HISTORY_COLUMNS: Column<SagaEvent>[] = [
  { title: "Time", cell: (event) => preciseTime(event.unix_ms).slice(5) },
  { title: "Step", cell: ({ step, task }) => (task && task !== "action" ? `${step} (${task})` : step) },
  { title: "Event", cell: ({ event }) => <Badge state={event.replaceAll("_", " ")} tone={ENDINGS[event]} /> },
  { title: "Attempt", kind: "number", cell: (event) => event.attempt },
  { title: "Details", kind: "wide", cell: (event) => event.detail },
];

function Details({ details }: { details: SagaDetails }) {
  const { saga, steps, history, input } = details;
  // The axis of a paused saga ends at its last event. Otherwise, the pause would soon take up all of the space.
  const lastMs = saga.status === "paused" ? history.at(-1)?.unix_ms : undefined;
  const endMs = saga.closed_unix_ms ?? lastMs ?? details.now_unix_ms;
  const attributes = Object.entries(saga.attributes).map(([name, value]) => `${name}=${value}`);
  const facts = {
    Status: <Badge state={saga.status} />,
    Definition: (
      <a href={link("sagas", { name: saga.name })}>
        {saga.name} v{saga.version}
      </a>
    ),
    Started: preciseTime(saga.started_unix_ms),
    Ended: saga.closed_unix_ms && preciseTime(saga.closed_unix_ms),
    Parent: saga.parent && <a href={link("saga", { id: saga.parent })}>{saga.parent}</a>,
    Attributes:
      attributes.length > 0 &&
      attributes.sort().map((attribute) => (
        <>
          <a href={link("sagas", { attribute })}>{attribute}</a>{" "}
        </>
      )),
  };
  return (
    <>
      {saga.reason && (
        <p class={`notice ${toneOf(saga.status)}`}>{sentence(saga.reason.replaceAll("`", ""))}</p>
      )}
      <div class="card">
        <Facts facts={facts} />
      </div>
      <Card title="Timeline">
        <Timeline
          rows={steps.flatMap((step) => rowsOf(step, details, endMs))}
          fromMs={saga.started_unix_ms}
          toMs={endMs}
        />
      </Card>
      <Card title="Input">
        <Value label="Input" value={input} />
      </Card>
      <Card
        title="History"
        aside={history[0]?.number ? `The last ${plural(history.length, "event")}` : undefined}
      >
        <Table label="History" columns={HISTORY_COLUMNS} rows={history} />
      </Card>
    </>
  );
}

function statementOf({ step, task, is_done }: SagaResolution): string {
  if (task === "compensation") return `The compensation of ${step} is done`;
  return is_done ? `Step ${step} has taken effect` : `Step ${step} has not taken effect: compensate the saga`;
}

/** Nothing is selected at first, so that the operator has to decide. */
function ResolutionChoices({ resolutions }: { resolutions: SagaResolution[] }) {
  return (
    <div class="stack" role="radiogroup" aria-label="Outcome">
      {resolutions.map((resolution) => {
        const value = JSON.stringify(resolution);
        return (
          <label key={value} class="choice">
            <input type="radio" name="resolution" value={value} required /> {statementOf(resolution)}
          </label>
        );
      })}
    </div>
  );
}

function SagaView({ id, user }: { id: string; user: Session["user"] }) {
  const loaded = useData<SagaDetails>((signal, previous) => loadSaga(id, signal, previous), [id], POLL_MS);
  const outcome = useAction();
  const act = (action: SagaAction, fields: Partial<Record<string, string>>, onDone: () => void) =>
    outcome.run(async () => {
      const { step, is_done }: Partial<SagaResolution> = JSON.parse(fields.resolution ?? "{}");
      const { changed } = await call("POST saga", { id, action, reason: fields.reason, step, is_done });
      onDone();
      loaded.reload();
      return changed ? CONFIRMATIONS[action] : "Nothing has changed: the saga was already in this state.";
    });
  const actions = (
    <Actions
      noun="saga"
      user={user}
      actions={loaded.data?.actions ?? []}
      warnings={WARNINGS}
      forms={{ resolve: <ResolutionChoices resolutions={loaded.data?.resolutions ?? []} /> }}
      onAction={act}
    />
  );
  return (
    <Page title={`Saga ${id}`} actions={actions}>
      <Outcome of={outcome} />
      <Show loaded={loaded}>{(details) => <Details details={details} />}</Show>
    </Page>
  );
}

export const SagaPage = ({ query: { id = "" }, session }: { query: Route["query"]; session: Session }) => (
  <SagaView key={id} id={id} user={session.user} />
);
