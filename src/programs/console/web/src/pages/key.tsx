// One key: its value, its versions, and an editor.

import { useState } from "preact/hooks";
import { call } from "../api";
import { Card, type Column, Dialog, Facts, Outcome, Page, Preview, Show, Table, Value } from "../components";
import { bytes, preciseTime, timestampToUnixMs } from "../format";
import { type Route, link, navigate, onFields, useAction, useData } from "../hooks";
import type { KeyDetails, KeyVersion } from "../schema";
import { Breadcrumbs, TimeField, readTimestamp } from "./data";

const committed = (ts: number) => preciseTime(timestampToUnixMs(ts));

function Versions({ details: { key, versions } }: { details: KeyDetails }) {
  const columns: Column<KeyVersion>[] = [
    {
      title: "Version",
      cell: (row) => <a href={link("key", { key, at: row.commit_ts })}>Version {row.version}</a>,
    },
    { title: "Committed", cell: (row) => committed(row.commit_ts) },
    { title: "Value", kind: "wide", cell: (row) => <Preview value={row.value} /> },
  ];
  const isIncomplete = (versions.at(-1)?.version ?? 1) > 1;
  return (
    <Card title="Versions" aside={isIncomplete && "Up to 20 versions that are still stored"}>
      <Table
        label="Versions"
        columns={columns}
        rows={versions}
        empty="To see a deleted key, read it at an earlier time."
      />
    </Card>
  );
}

function Editor({
  initial,
  onSave,
  onClose,
}: {
  initial: string;
  onSave(value: string): void;
  onClose(): void;
}) {
  const [text, setText] = useState(initial);
  return (
    <form class="stack" onSubmit={onFields(() => onSave(text))}>
      <label class="field">
        New value
        <textarea
          rows={10}
          spellcheck={false}
          value={text}
          onInput={(event) => setText(event.currentTarget.value)}
        />
      </label>
      <div class="buttons">
        <button class="primary">Save</button>
        <button type="button" onClick={onClose}>
          Discard
        </button>
      </div>
    </form>
  );
}

function Record({ record }: { record: KeyVersion | null }) {
  if (!record) return <p class="empty">The key doesn't exist at this time.</p>;
  const facts = {
    Version: record.version,
    Size: bytes(record.value.size_bytes),
    Committed: committed(record.commit_ts),
    Timestamp: record.commit_ts,
    Created: committed(record.create_ts),
    Lease: record.has_lease && "The key expires with a lease",
    Expires: record.expires_unix_ms !== null && preciseTime(record.expires_unix_ms),
  };
  return (
    <>
      <Facts facts={facts} />
      <Value label="Value" value={record.value} />
    </>
  );
}

/** The editor can't preserve binary data, carriage returns, leases or expiries. */
const isEditable = (record: KeyVersion | null) =>
  !record ||
  (record.value.encoding === "text" &&
    !record.value.data.includes("\r") &&
    !record.has_lease &&
    !record.expires_unix_ms);

function KeyView({ query: { key = "", at, edit } }: { query: Route["query"] }) {
  const loaded = useData(
    async (signal) => call("GET key", { key, at_ts: readTimestamp(at) }, signal),
    [key, at],
  );
  const [mode, setMode] = useState<"edit" | "delete" | undefined>(edit ? "edit" : undefined);
  const action = useAction();
  const record = loaded.data?.record ?? null;
  const canWrite = loaded.data?.can_write && !at;
  const canEdit = canWrite && isEditable(record);
  const write = (value: string | null) =>
    action.run(async () => {
      await call("POST key", { key, value, expected_commit_ts: record?.commit_ts ?? 0 });
      setMode(undefined);
      loaded.reload();
      return value === null ? "The key was deleted." : "The value was saved.";
    });
  const read = onFields((fields) => {
    navigate("key", { key, ...fields });
    setMode(undefined);
    loaded.reload();
  });
  const actions = (
    <>
      {at && (
        <a class="button" href={link("key", { key })}>
          Show the current version
        </a>
      )}
      {canEdit && <button onClick={() => setMode("edit")}>{record ? "Edit" : "Create"}</button>}
      {canWrite && record && <button onClick={() => setMode("delete")}>Delete</button>}
    </>
  );
  return (
    <Page title={key || "Key"} actions={actions}>
      <Breadcrumbs path={key} />
      <Outcome of={action} />
      <form class="card toolbar" onSubmit={read}>
        <TimeField initial={at} />
        <button>Read</button>
      </form>
      <Show loaded={loaded}>
        {(details) => (
          <>
            <Card title="Value" aside={!details.can_write && "Read-only"}>
              {mode === "edit" && canEdit ? (
                <Editor
                  initial={record?.value.data ?? ""}
                  onSave={write}
                  onClose={() => setMode(undefined)}
                />
              ) : (
                <Record record={record} />
              )}
            </Card>
            <Versions details={details} />
          </>
        )}
      </Show>
      {mode === "delete" && (
        <Dialog
          title="Delete this key?"
          submit="Delete key"
          isDangerous
          onClose={(isConfirmed) => {
            setMode(undefined);
            if (isConfirmed) void write(null);
          }}
        >
          <p>
            <code>{key}</code> is deleted, unless it has changed since you opened it.
          </p>
        </Dialog>
      )}
    </Page>
  );
}

export const KeyPage = ({ query }: { query: Route["query"] }) => <KeyView key={query.key} query={query} />;
