// The parts that the pages of sagas and workflows share.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { Dialog, Field, type Tone } from "./components";
import { unsentReasons } from "./drafts";
import { capitalised, duration } from "./format";

export interface Span {
  fromMs: number;
  toMs: number;
  tone: Tone;
  title: string;
}

export interface TimelineRow {
  name: string;
  summary: ComponentChildren;
  spans: Span[];
  details?: ComponentChildren;
}

/** Shows each row with its attempts on a common time axis. */
export function Timeline({ rows, fromMs, toMs }: { rows: TimelineRow[]; fromMs: number; toMs: number }) {
  const lengthMs = Math.max(toMs - fromMs, 1);
  const percent = (ms: number) => `${Math.min(Math.max((ms / lengthMs) * 100, 0), 100)}%`;
  const bar = (span: Span) => (
    <span
      class={`span ${span.tone}`}
      style={{ left: percent(span.fromMs - fromMs), width: percent(span.toMs - span.fromMs) }}
      title={`${span.title}, ${duration(span.toMs - span.fromMs)}`}
    />
  );
  return (
    <>
      <div class="axis muted" aria-hidden="true">
        {[0, 0.5, 1].map((share) => (
          <span>{share === 0 ? "start" : `+${duration(lengthMs * share)}`}</span>
        ))}
      </div>
      <ol class="timeline">
        {rows.map((row) => (
          <li>
            <div>
              <h3>{row.name}</h3> {row.summary}
            </div>
            <div class="track" aria-hidden="true">
              {row.spans.map(bar)}
            </div>
            <div class="details">{row.details}</div>
          </li>
        ))}
      </ol>
    </>
  );
}

interface ActionsProps<Action extends string> {
  /** `saga` or `workflow`. */
  noun: string;
  actions: Action[];
  /** What each irreversible action does. These actions need a confirmation. */
  warnings: Partial<Record<Action, string>>;
  /** The fields of an action's confirmation, if it needs others than a reason. */
  forms?: Partial<Record<Action, ComponentChildren>>;
  user: string | null;
  /** Calls `onDone` if the action has been carried out. */
  onAction(action: Action, fields: Partial<Record<string, string>>, onDone: () => void): void;
}

export function Actions<Action extends string>(props: ActionsProps<Action>) {
  const { noun, actions, warnings, forms, user, onAction } = props;
  const reasonId = (action: Action) => JSON.stringify([user, location.hash, action]);
  const act = (action: Action, fields = {}) => {
    const id = reasonId(action);
    onAction(action, fields, () => unsentReasons.delete(id));
  };
  const [pending, setPending] = useState<Action>();
  const button = (action: Action) => (
    <button
      key={action}
      class={action === "retry" ? "primary" : undefined}
      onClick={() => (warnings[action] ? setPending(action) : act(action))}
    >
      {capitalised(action)}
    </button>
  );
  return (
    <>
      {actions.map(button)}
      {pending && (
        <Dialog
          title={`${capitalised(pending)} this ${noun}?`}
          submit={`${capitalised(pending)} ${noun}`}
          isDangerous
          onClose={(fields) => {
            setPending(undefined);
            if (fields) act(pending, fields);
          }}
        >
          <p>{warnings[pending]}</p>
          {forms?.[pending] ?? (
            <Field
              label="Reason"
              name="reason"
              initial={unsentReasons.get(reasonId(pending))}
              onInput={(event) => unsentReasons.set(reasonId(pending), event.currentTarget.value)}
            />
          )}
        </Dialog>
      )}
    </>
  );
}
