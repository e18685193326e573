// One key: its value, its versions, and an editor.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { call } from "../api";
import {
  Alert,
  Card,
  type Column,
  Dialog,
  Facts,
  Outcome,
  Page,
  Preview,
  Show,
  Table,
  Value,
} from "../components";
import { deleteDraft, findDraft, putDraft, useDraft } from "../drafts";
import { Editor, editingObstacle, isJson } from "../editor";
import { bytes, preciseTime, timestampToUnixMs } from "../format";
import { type Route, link, navigate, onFields, useAction, useData } from "../hooks";
import type { KeyDetails, KeyVersion, Session } from "../schema";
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

type KeyProps = { query: Route["query"]; session: Session };

function KeyView({ query: { key = "", at, edit }, session: { user } }: KeyProps) {
  const loaded = useData(
    async (signal) => call("GET key", { key, at_ts: readTimestamp(at) }, signal),
    [key, at],
  );
  const action = useAction();
  const id = { user, key };
  const draft = useDraft(id);
  // The version that was shown when the user chose to delete the key.
  const [deleting, setDeleting] = useState<KeyVersion>();
  const latest = at ? undefined : loaded.data;
  const record = loaded.data?.record ?? null;
  const obstacle = editingObstacle(record);
  const canEdit = latest?.can_write && !obstacle && !draft;

  // The text and its timestamp are copied together, and later replies change neither.
  const openEditor = () =>
    putDraft({
      ...id,
      text: record?.value.data ?? "",
      baseTs: record?.commit_ts ?? 0,
      wasJson: isJson(record),
      isChanged: false,
    });
  // "New key" links here with `edit`.
  const shouldOpen = useRef(edit !== undefined);
  const [isNameTaken, setNameTaken] = useState(false);
  useEffect(() => {
    if (!latest) return;
    setNameTaken(shouldOpen.current && record !== null);
    if (shouldOpen.current && !record && canEdit) openEditor();
    shouldOpen.current = false;
  }, [latest]);
  // The cleanup of `useEffect` would run only after the next page has been rendered with this draft.
  useLayoutEffect(() => () => void (findDraft(id)?.isChanged || deleteDraft(id)), []);

  // After a failure, too, the key is read again, so that the user sees what has changed.
  const write = (value: string | null, expected_commit_ts: number) =>
    call("POST key", { key, value, expected_commit_ts }).finally(loaded.reload);
  const save = (text: string, expectedTs: number) =>
    action.run(async () => {
      const { commit_ts } = await write(text, expectedTs);
      // The user may have typed more while the request was on its way.
      const current = findDraft(id);
      if (current?.text === text) deleteDraft(id);
      else if (current && current.baseTs === draft?.baseTs) putDraft({ ...current, baseTs: commit_ts });
      return "The value was saved.";
    });
  const remove = ({ commit_ts }: KeyVersion) =>
    action.run(async () => {
      await write(null, commit_ts);
      return "The key was deleted.";
    });
  const read = onFields((fields) => {
    navigate("key", { key, ...fields });
    loaded.reload();
  });
  const actions = (
    <>
      {at && (
        <a class="button" href={link("key", { key })}>
          Show the current version
        </a>
      )}
      {canEdit && <button onClick={openEditor}>{record ? "Edit" : "Create"}</button>}
      {latest?.can_write && record && <button onClick={() => setDeleting(record)}>Delete</button>}
    </>
  );
  return (
    <Page title={key || "Key"} actions={actions}>
      <Breadcrumbs path={key} />
      <Alert message={isNameTaken && !draft ? "This key already exists. Nothing was created" : undefined} />
      <Outcome of={action} />
      <form class="card toolbar" onSubmit={read}>
        <TimeField initial={at} />
        <button>Read</button>
      </form>
      {draft && <Editor draft={draft} latest={latest} onSave={save} />}
      <Show loaded={loaded}>
        {(details) => (
          <>
            {(!draft || at) && (
              <Card
                title="Value"
                aside={details.can_write ? obstacle && `Not editable: it has ${obstacle}` : "Read-only"}
              >
                <Record record={record} />
              </Card>
            )}
            <Versions details={details} />
          </>
        )}
      </Show>
      {deleting && (
        <Dialog
          title="Delete this key?"
          submit="Delete key"
          isDangerous
          onClose={(isConfirmed) => {
            setDeleting(undefined);
            if (isConfirmed) void remove(deleting);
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

export const KeyPage = (props: KeyProps) => <KeyView key={props.query.key} {...props} />;
