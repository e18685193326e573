// The building blocks of all pages.

import type { ComponentChildren, JSX } from "preact";
import { useEffect, useId, useLayoutEffect, useMemo, useRef } from "preact/hooks";
import { bytes, indentJson, sentence } from "./format";
import { type ActionState, type Loaded, onFields } from "./hooks";
import type { Payload } from "./schema";

type Children = { children?: ComponentChildren };

export function Page({
  title,
  actions,
  children,
}: { title: string; actions?: ComponentChildren } & Children) {
  useEffect(() => void (document.title = `${title} · kvorum`), [title]);
  return (
    <>
      <div class="page-head">
        <h1>{title}</h1>
        {actions && <div class="buttons">{actions}</div>}
      </div>
      {children}
    </>
  );
}

export function Card({ title, aside, children }: { title: string; aside?: ComponentChildren } & Children) {
  return (
    <section class="card">
      <div class="card-head">
        <h2>{title}</h2>
        {aside && <div class="buttons muted">{aside}</div>}
      </div>
      {children}
    </section>
  );
}

export function Alert({ message }: { message?: string | null }) {
  return message ? (
    <p class="notice bad" role="alert">
      {sentence(message)}
    </p>
  ) : null;
}

/** Reports that the target of a link, such as `Index by_mail`, doesn't exist. */
export function Missing({ what }: { what: string }) {
  return <Alert message={`${what} doesn't exist, or your roles don't allow you to see it`} />;
}

/** Reports the outcome of an action. Screen readers announce it. */
export function Outcome({ of }: { of: ActionState }) {
  return (
    <>
      <Alert message={of.error} />
      <div role="status">
        {of.message && <p class="notice good">{of.message}</p>}
        {of.hasRefused && (
          <p class="notice warn">Your second request was not sent, because the first had not finished.</p>
        )}
      </div>
    </>
  );
}

/** Shows data when it has been loaded. After an error, the previous data stays visible. */
export function Show<T>({
  loaded,
  children,
}: {
  loaded: Loaded<T>;
  children: (data: T) => ComponentChildren;
}) {
  const { data, error } = loaded;
  const isStale = error !== undefined && data !== undefined;
  return (
    <>
      <Alert message={isStale ? `${sentence(error)} The data below may be out of date.` : error} />
      {data !== undefined
        ? children(data)
        : error === undefined && (
            <p class="empty" aria-busy="true">
              Loading…
            </p>
          )}
    </>
  );
}

export type Tone = "good" | "busy" | "warn" | "bad" | "plain";

const STATES: Record<Exclude<Tone, "plain">, string[]> = {
  good: ["serving", "streaming", "ok", "ready", "done", "completed", "fired", "signaled", "put"],
  busy: [
    "running",
    "building",
    "starting",
    "clearing",
    "scanning",
    "joining",
    "changing",
    "waiting",
    "scheduled",
    "started",
  ],
  warn: [
    "warning",
    "not ready",
    "draining",
    "decommissioning",
    "lagging",
    "paused",
    "backoff",
    "retrying",
    "compensating",
  ],
  bad: [
    "critical",
    "unreachable",
    "stopped",
    "halted",
    "failed",
    "failing",
    "terminated",
    "truncated",
    "timed out",
    "delete",
  ],
};

export const toneOf = (state: string) =>
  (Object.entries(STATES).find(([, states]) => states.includes(state))?.[0] ?? "plain") as Tone;

export function Badge({ state, tone, children }: { state: string; tone?: Tone } & Children) {
  return <span class={`badge ${tone ?? toneOf(state)}`}>{children ?? state}</span>;
}

export interface Column<Row> {
  title: string;
  cell: (row: Row) => ComponentChildren;
  /** `number` aligns to the right. `wide` takes the remaining space, and wraps. */
  kind?: "number" | "wide";
}

/** The widths of the columns on a large screen. If space is short, the columns with the longest texts wrap first. */
const tracks = (columns: Column<never>[]) =>
  columns.map(({ kind }) => (kind === "wide" ? "minmax(15rem, 1fr)" : "minmax(0, auto)")).join(" ");

export function Table<Row>(props: { label: string; columns: Column<Row>[]; rows: Row[]; empty?: string }) {
  const { label, columns, rows, empty } = props;
  if (rows.length === 0) return <p class="empty">{empty}</p>;
  return (
    // On a narrow screen, the table scrolls, so it must be reachable with the keyboard.
    <div class="scroll" role="group" aria-label={label} tabIndex={0}>
      <table aria-label={label} style={{ gridTemplateColumns: tracks(columns) }}>
        <thead>
          <tr>
            {columns.map(({ title, kind }) => (
              <th scope="col" class={kind}>
                {title}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows.map((row) => (
            <tr>
              {columns.map(({ cell, kind }) => (
                <td class={kind}>{cell(row)}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

export function Pager({ first, next }: { first?: string | false; next?: string | false }) {
  return first || next ? (
    <div class="buttons pager">
      {first && (
        <a class="button" href={first}>
          First page
        </a>
      )}
      {next && (
        <a class="button" href={next}>
          Next page
        </a>
      )}
    </div>
  ) : null;
}

export function Facts({ facts, large }: { facts: Record<string, ComponentChildren>; large?: boolean }) {
  const known = Object.entries(facts).filter(([, value]) => value != null && value !== false && value !== "");
  return (
    <dl class={large ? "tiles" : "facts"}>
      {known.map(([name, value]) => (
        <div>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

type FieldProps = { label: string; name: string; initial?: string; grow?: boolean };

export function Field({ label, initial = "", grow, ...input }: FieldProps & JSX.IntrinsicElements["input"]) {
  const element = useRef<HTMLInputElement>(null);
  // A later effect could overwrite what the user has typed.
  useLayoutEffect(() => void (element.current && (element.current.value = initial)), [initial]);
  return (
    <label class={grow ? "field grow" : "field"}>
      {label}
      <input ref={element} autocomplete="off" autocapitalize="off" spellcheck={false} {...input} />
    </label>
  );
}

/** A list of choices, as values and their labels. It submits its form when the choice changes. */
export function Choice({ label, name, initial, options }: FieldProps & { options: [string, string][] }) {
  const id = useId();
  return (
    <div class="field">
      <label for={id}>{label}</label>
      <select
        id={id}
        name={name}
        value={initial ?? options[0]?.[0]}
        onChange={(event) => event.currentTarget.form?.requestSubmit()}
      >
        {options.map(([value, text]) => (
          <option value={value}>{text}</option>
        ))}
      </select>
    </div>
  );
}

/** The beginning of a value, in one line. */
export function Preview({ value }: { value: Payload }) {
  const text = `${value.encoding === "hex" ? "0x" : ""}${value.data}${value.is_truncated ? "…" : ""}`;
  return <code class="preview">{text}</code>;
}

/** Larger values are shown without colours, because each token needs an element. */
const MAX_COLOURED_TOKENS = 5000;

/** A whole value. JSON is indented. */
export function Value({ value, label }: { value: Payload; label: string }) {
  const contents = useMemo(() => {
    if (value.encoding === "hex") return value.data.replace(/(..)(?=.)/g, "$1 ");
    const tokens = indentJson(value.data);
    if (!tokens) return value.data;
    if (tokens.length > MAX_COLOURED_TOKENS) return tokens.map(({ text }) => text).join("");
    return tokens.map(({ text, kind }) => (kind ? <span class={`json-${kind}`}>{text}</span> : text));
  }, [value.encoding, value.data]);
  if (value.size_bytes === 0) return <p class="muted">Empty</p>;
  return (
    <>
      {value.encoding === "hex" && (
        <p class="muted">{bytes(value.size_bytes)} of binary data, in hexadecimal:</p>
      )}
      {value.is_truncated && <p class="muted">Only the beginning of {bytes(value.size_bytes)} is shown:</p>}
      <pre role="group" aria-label={label} tabIndex={0}>
        {contents}
      </pre>
    </>
  );
}

type DialogProps = { title: string; submit: string; isDangerous?: boolean } & Children;

/** A modal form. `onClose` receives its fields, or nothing if the user has dismissed it. */
export function Dialog(props: DialogProps & { onClose(fields?: Partial<Record<string, string>>): void }) {
  const dialog = useRef<HTMLDialogElement>(null);
  const fields = useRef<Partial<Record<string, string>>>(undefined);
  const id = useId();
  useEffect(() => dialog.current?.showModal(), []);
  // Closing the element, unlike removing it, returns the focus to the button that has opened it.
  const close = (result?: Partial<Record<string, string>>) => {
    fields.current = result;
    dialog.current?.close();
  };
  return (
    <dialog ref={dialog} aria-labelledby={id} onClose={() => props.onClose(fields.current)}>
      <form class="stack" onSubmit={onFields(close)}>
        <h2 id={id}>{props.title}</h2>
        {props.children}
        <div class="buttons">
          <button type="button" onClick={() => close()}>
            Go back
          </button>
          <button class={props.isDangerous ? "danger" : "primary"}>{props.submit}</button>
        </div>
      </form>
    </dialog>
  );
}
