// Who holds and awaits locks, which keys are hot, and how large a prefix is.

import { useState } from "preact/hooks";
import { call } from "../api";
import { Badge, Card, type Column, Dialog, Facts, Outcome, Page, Show, Table } from "../components";
import { count, duration, plural } from "../format";
import { type Route, link, navigate, onFields, useAction, useData } from "../hooks";
import type { HotKey, Lock, Session } from "../schema";
import { PrefixSize } from "../size";
import { PrefixField } from "./data";

const LOCKS_POLL_MS = 2000;
const HOT_KEYS_POLL_MS = 5000;

const LOCK_TONES = { held: "busy", waiting: "warn", committing: "plain" } as const;

const silenceOf = (nodes: number[]) =>
  `${nodes.length === 1 ? "Node" : "Nodes"} ${nodes.join(", ")} didn't reply`;

function MissingNodes({ nodes, what }: { nodes: number[]; what: string }) {
  if (nodes.length === 0) return null;
  return <p class="notice warn">{`${silenceOf(nodes)}, so some ${what} may be missing.`}</p>;
}

function LockedKeys({ lock: { key, range } }: { lock: Lock }) {
  if (!range) {
    return (
      <a class="key" href={link("key", { key })}>
        {key}
      </a>
    );
  }
  return (
    <>
      <span class="muted">from</span> {range.start ? <code class="key">{range.start}</code> : "the start"}{" "}
      <span class="muted">to</span> {range.end === null ? "the end" : <code class="key">{range.end}</code>}
    </>
  );
}

/** Says for whom a transaction waits, or how many others wait for it. */
function blockingOf({ transaction, blocked_by }: Lock, locks: Lock[]) {
  if (blocked_by !== null) {
    const label = locks.find((other) => other.transaction === blocked_by)?.label;
    return (
      <>
        waits for <code>{blocked_by}</code> {label && `(${label})`}
      </>
    );
  }
  const waiters = locks.filter((other) => other.blocked_by === transaction);
  const blocked = new Set(waiters.map((waiter) => waiter.transaction)).size;
  return blocked > 0 && <strong>blocks {plural(blocked, "other")}</strong>;
}

function lockColumns(locks: Lock[], onCancel: (lock: Lock) => void): Column<Lock>[] {
  const columns: Column<Lock>[] = [
    { title: "State", cell: ({ state }) => <Badge state={state} tone={LOCK_TONES[state]} /> },
    { title: "Key", kind: "wide", cell: (lock) => <LockedKeys lock={lock} /> },
    { title: "Age", kind: "number", cell: (lock) => duration(lock.age_ms) },
    { title: "Transaction", cell: (lock) => <code>{lock.transaction}</code> },
    { title: "Label", cell: (lock) => lock.label ?? "–" },
    { title: "User", cell: (lock) => lock.user ?? "–" },
    { title: "Client", cell: (lock) => lock.client ?? "–" },
    { title: "Blocking", cell: (lock) => blockingOf(lock, locks) },
  ];
  const cancelButton = (lock: Lock) =>
    lock.can_cancel && (
      <button type="button" aria-label={`Cancel ${lock.transaction}`} onClick={() => onCancel(lock)}>
        Cancel
      </button>
    );
  if (locks.some((lock) => lock.can_cancel)) columns.push({ title: "Action", cell: cancelButton });
  return columns;
}

async function cancel(transaction: string): Promise<string> {
  const { released_locks, unreachable_nodes } = await call("POST cancel", { transaction });
  if (unreachable_nodes.length > 0) {
    throw new Error(
      `${silenceOf(unreachable_nodes)}, so transaction ${transaction} may still hold locks after the release of ${plural(released_locks, "lock")}. If it is still listed, cancel it again`,
    );
  }
  if (released_locks === 0) return `Nothing has changed: transaction ${transaction} no longer holds a lock.`;
  return `Transaction ${transaction} was cancelled, which released ${plural(released_locks, "lock")}.`;
}

function CancelDialog({ lock, onClose }: { lock: Lock; onClose(isConfirmed: boolean): void }) {
  const facts = {
    Transaction: <code>{lock.transaction}</code>,
    Label: lock.label,
    User: lock.user,
    Client: lock.client,
    Key: <LockedKeys lock={lock} />,
  };
  return (
    <Dialog
      title="Cancel this transaction?"
      submit="Cancel transaction"
      isDangerous
      onClose={(fields) => onClose(fields !== undefined)}
    >
      <Facts facts={facts} />
      <p>It loses all its locks and fails, unless it has already sent its commit.</p>
    </Dialog>
  );
}

function Locks({ prefix }: { prefix: string }) {
  const loaded = useData((signal) => call("GET locks", { prefix }, signal), [prefix], LOCKS_POLL_MS);
  const outcome = useAction();
  // The dialog keeps its own copy of the lock, because the rows change while it is open.
  const [selected, setSelected] = useState<Lock>();
  function closeDialog(isConfirmed: boolean) {
    setSelected(undefined);
    if (selected && isConfirmed) void outcome.run(() => cancel(selected.transaction).finally(loaded.reload));
  }
  return (
    <Card title="Locks" aside="Oldest first">
      <Outcome of={outcome} />
      <Show loaded={loaded}>
        {({ locks, has_more, unreachable_nodes }) => (
          <>
            <MissingNodes nodes={unreachable_nodes} what="locks" />
            {has_more && (
              <p class="notice warn">
                Only the oldest {count(locks.length)} are shown. To see others, use a longer prefix.
              </p>
            )}
            <Table
              label="Locks"
              columns={lockColumns(locks, setSelected)}
              rows={locks}
              empty="No lock is held or awaited."
            />
          </>
        )}
      </Show>
      {selected && <CancelDialog lock={selected} onClose={closeDialog} />}
    </Card>
  );
}

function HotKeyLink({ hot: { key, is_prefix } }: { hot: HotKey }) {
  return (
    <>
      {is_prefix && <span class="muted">keys that begin with</span>}
      <a class="key" href={is_prefix ? link("data", { prefix: key }) : link("key", { key })}>
        {key}
      </a>
    </>
  );
}

function HotKeyTable({ use, keys }: { use: string; keys: HotKey[] }) {
  const columns: Column<HotKey>[] = [
    { title: "Key", kind: "wide", cell: (hot) => <HotKeyLink hot={hot} /> },
    { title: use, kind: "number", cell: (hot) => count(hot.count) },
  ];
  return <Table label={use} columns={columns} rows={keys} empty={`No ${use.toLowerCase()}.`} />;
}

function HotKeys({ prefix }: { prefix: string }) {
  const loaded = useData((signal) => call("GET hot_keys", { prefix }, signal), [prefix], HOT_KEYS_POLL_MS);
  return (
    <Card title="Hot keys" aside="Estimated from a sample of the last four to five minutes">
      <Show loaded={loaded}>
        {({ reads, writes, conflicts, unreachable_nodes }) => (
          <>
            <MissingNodes nodes={unreachable_nodes} what="requests" />
            <div class="columns hot-keys">
              <HotKeyTable use="Reads" keys={reads} />
              <HotKeyTable use="Writes" keys={writes} />
              <HotKeyTable use="Conflicts" keys={conflicts} />
            </div>
          </>
        )}
      </Show>
    </Card>
  );
}

export function ActivityPage({
  query: { prefix = "" },
  session,
}: {
  query: Route["query"];
  session: Session;
}) {
  const allowed = session.readable_prefixes;
  // Locks and hot keys are narrowed to the user's grants, but a size needs a grant for the whole prefix.
  const measured = prefix || (allowed.length === 1 ? allowed[0] : undefined);
  return (
    <Page title="Activity">
      <form class="card toolbar" onSubmit={onFields((fields) => navigate("activity", fields))}>
        <PrefixField initial={prefix} session={session} placeholder="all keys that you may read" />
        <button type="submit" class="primary">
          Show
        </button>
      </form>
      <Locks prefix={prefix} />
      <HotKeys prefix={prefix} />
      {measured !== undefined ? (
        <PrefixSize prefix={measured} />
      ) : (
        <Card title="Current size">
          <p class="empty">Enter a prefix to see its size.</p>
        </Card>
      )}
    </Page>
  );
}
