// Browses keys by prefix, and shows their changes live.

import { useState } from "preact/hooks";
import { ApiError, call } from "../api";
import {
  Badge,
  Card,
  Choice,
  type Column,
  Dialog,
  Field,
  Page,
  Pager,
  Preview,
  Show,
  Table,
} from "../components";
import { bytes, parseTimestamp, preciseTime, time, timestampToUnixMs } from "../format";
import { type Route, link, navigate, onFields, useData } from "../hooks";
import type { Change, KeyPage, Session } from "../schema";
import { PrefixSize } from "../size";

const SHOWN_CHANGES = 50;
const CHANGES_PAUSE_MS = 500;

/** Parses the time at which the user wants to read. No text means now. */
export function readTimestamp(text: string | undefined): number | undefined {
  const ts = text ? parseTimestamp(text.trim()) : undefined;
  if (text && ts === undefined) {
    throw new Error(`Invalid time "${text}": give a timestamp, or a local time such as ${time(Date.now())}`);
  }
  return ts;
}

export function TimeField({ initial }: { initial?: string }) {
  return (
    <Field label="Read at" name="at" initial={initial} placeholder="now, or a time or timestamp" size={26} />
  );
}

/** A field that suggests the prefixes of the user's grants. */
export function PrefixField({
  session,
  ...field
}: {
  session: Session;
  initial: string;
  placeholder?: string;
}) {
  return (
    <>
      <Field label="Prefix" name="prefix" list="prefixes" grow {...field} />
      <datalist id="prefixes">
        {session.readable_prefixes.filter(Boolean).map((value) => (
          <option value={value} />
        ))}
      </datalist>
    </>
  );
}

/** Returns the name and the prefix of each folder in a path. In a tuple, all elements but the last are folders. */
function foldersOf(path: string): [string, string][] {
  if (!path.startsWith('("')) {
    const names = path.match(/[^/]*\//g) ?? [];
    return names.map((name, position) => [name, names.slice(0, position + 1).join("")]);
  }
  const folders: [string, string][] = [];
  let [depth, start] = [0, 1];
  for (const { 0: token, index } of path.matchAll(/"(?:\\.|[^"\\])*"|[(),]/g)) {
    depth += Number(token === "(") - Number(token === ")");
    if (token !== "," || depth !== 1) continue;
    folders.push([path.slice(start, index).trim(), `${path.slice(0, index)})`]);
    start = index + 1;
  }
  return folders;
}

/** Links to each folder on the way to a key or a prefix. */
export function Breadcrumbs({ path, at }: { path: string; at?: string }) {
  return (
    <nav class="breadcrumbs" aria-label="Folders">
      <a href={link("data", { at })}>All keys</a>
      {foldersOf(path).map(([folder, prefix]) => (
        <a href={link("data", { prefix, at })}>{folder}</a>
      ))}
    </nav>
  );
}

interface LiveState {
  changes: Change[];
  afterTs?: number;
  hasSkipped: boolean;
}

const CHANGE_COLUMNS: Column<Change>[] = [
  { title: "Committed", cell: (change) => preciseTime(timestampToUnixMs(change.commit_ts)) },
  { title: "Change", cell: (change) => <Badge state={change.value ? "put" : "delete"} /> },
  {
    title: "Key",
    cell: ({ key }) => (
      <a class="key" href={link("key", { key })}>
        {key}
      </a>
    ),
  },
  { title: "Value", kind: "wide", cell: (change) => change.value && <Preview value={change.value} /> },
];

function LiveChanges({ prefix }: { prefix: string }) {
  async function load(signal: AbortSignal, previous?: LiveState): Promise<LiveState> {
    // The first request is short, so that the user soon sees that the subscription works.
    const query = { prefix, after_ts: previous?.afterTs, wait_ms: previous ? 10_000 : 500 };
    const page = await call("GET changes", query, signal).catch((error: unknown) => {
      // While the page was hidden, the changelog may have dropped the next changes.
      if (!(error instanceof ApiError && error.status === 410)) throw error;
      return { changes: [], has_more: true, next_ts: undefined };
    });
    return {
      changes: [...page.changes.reverse(), ...(previous?.changes ?? [])].slice(0, SHOWN_CHANGES),
      // If the changes arrive faster than they can be shown, continue with the newest ones.
      afterTs: page.has_more ? undefined : page.next_ts,
      hasSkipped: page.has_more || (previous?.hasSkipped ?? false),
    };
  }
  return (
    <Card title="Live changes" aside={`The last ${SHOWN_CHANGES}, newest first`}>
      <Show loaded={useData(load, [prefix], CHANGES_PAUSE_MS)}>
        {({ changes, hasSkipped }) => (
          <>
            {hasSkipped && (
              <p class="notice warn">
                Some changes were skipped, because there are too many. To see all, use{" "}
                <code>kvorum watch</code>.
              </p>
            )}
            <Table label="Changes" columns={CHANGE_COLUMNS} rows={changes} empty="Waiting for changes…" />
          </>
        )}
      </Show>
    </Card>
  );
}

function keyColumns(at?: string): Column<KeyPage["entries"][number]>[] {
  return [
    {
      title: "Key",
      cell: ({ key, record }) => (
        <a class="key" href={record ? link("key", { key, at }) : link("data", { prefix: key, at })}>
          {key}
        </a>
      ),
    },
    {
      title: "Value",
      kind: "wide",
      cell: ({ record }) => (record ? <Preview value={record.value} /> : <Badge state="folder" />),
    },
    { title: "Size", kind: "number", cell: ({ record }) => record && bytes(record.value.size_bytes) },
    { title: "Version", kind: "number", cell: ({ record }) => record?.version },
    { title: "Changed", cell: ({ record }) => record && time(timestampToUnixMs(record.commit_ts)) },
  ];
}

function NewKey({ prefix }: { prefix: string }) {
  const [isOpen, setOpen] = useState(false);
  const close = (fields?: Route["query"]) =>
    fields ? navigate("key", { ...fields, edit: 1 }) : setOpen(false);
  return (
    <>
      <button onClick={() => setOpen(true)}>New key</button>
      {isOpen && (
        <Dialog title="New key" submit="Continue" onClose={close}>
          <Field label="Key" name="key" initial={prefix} required />
        </Dialog>
      )}
    </>
  );
}

type DataProps = { query: Route["query"]; session: Session };

/** The top folder of a user who may read several prefixes, but not all keys. */
function Prefixes({ query: { at }, session }: DataProps) {
  const folders = session.readable_prefixes.map((key) => ({ key, record: null }));
  return (
    <Page title="Data" actions={session.writable_prefixes.length > 0 && <NewKey prefix="" />}>
      <Card title="Your prefixes">
        <Table label="Prefixes" columns={keyColumns(at)} rows={folders} />
      </Card>
    </Page>
  );
}

export function DataPage(props: DataProps) {
  const showsPrefixes = !props.query.prefix && props.session.readable_prefixes.length > 1;
  return showsPrefixes ? <Prefixes {...props} /> : <Keys {...props} />;
}

function Keys({ query, session }: DataProps) {
  const { prefix = session.readable_prefixes[0] ?? "", view, at, from } = query;
  const [isLive, setLive] = useState(false);
  const [showsSize, setShowsSize] = useState(false);
  const load = async (signal: AbortSignal) =>
    call(
      "GET keys",
      { prefix, delimiter: view === "flat" ? undefined : "/", from, at_ts: readTimestamp(at) },
      signal,
    );
  const loaded = useData(load, [prefix, view, at, from]);
  const browse = onFields((fields) => {
    navigate("data", fields);
    loaded.reload();
  });
  const actions = (
    <>
      <button aria-pressed={showsSize} onClick={() => setShowsSize(!showsSize)}>
        Size
      </button>
      <button aria-pressed={isLive} onClick={() => setLive(!isLive)}>
        Live changes
      </button>
      {session.writable_prefixes.length > 0 && <NewKey prefix={prefix} />}
    </>
  );
  return (
    <Page title="Data" actions={actions}>
      <form class="card toolbar" onSubmit={browse}>
        <PrefixField initial={prefix} session={session} />
        <TimeField initial={at} />
        <Choice
          label="View"
          name="view"
          initial={view}
          options={[
            ["", "Folders"],
            ["flat", "All keys"],
          ]}
        />
        <button class="primary">Browse</button>
      </form>
      {showsSize && <PrefixSize prefix={prefix} />}
      {isLive && <LiveChanges prefix={prefix} />}
      <Card title="Keys" aside={loaded.data && `As of ${preciseTime(timestampToUnixMs(loaded.data.at_ts))}`}>
        <Breadcrumbs path={prefix} at={at} />
        <Show loaded={loaded}>
          {({ entries, next }) => (
            <>
              <Table
                label="Keys"
                columns={keyColumns(at)}
                rows={entries}
                empty="There are no keys with this prefix."
              />
              <Pager
                first={from && link("data", { prefix, view, at })}
                next={next !== null && link("data", { prefix, view, at, from: next })}
              />
            </>
          )}
        </Show>
      </Card>
    </Page>
  );
}
