// The keyspace as a bar, the shards as a table, and the decisions of the placement driver.

import { useMemo, useState } from "preact/hooks";
import { call } from "../api";
import { PALETTE } from "../chart";
import { Alert, Badge, Card, Choice, type Column, Field, Page, Pager, Show, Table } from "../components";
import { bytes, count, plural, time } from "../format";
import { type Route, link, navigate, onFields, useData } from "../hooks";
import type { Keyspace as KeyspaceName, Replica, Shard, Shards } from "../schema";

const POLL_MS = 2000;
const PAGE_SHARDS = 25;
const SHOWN_EVENTS = 20;

async function loadShards(signal: AbortSignal, previous?: Shards): Promise<Shards> {
  return (await call("GET shards", { known_unix_ms: previous?.surveyed_unix_ms }, signal)) ?? previous!;
}

function stateOf(shard: Shard): string {
  if (!shard.has_majority) return "no majority";
  if (shard.leader === null) return "no leader";
  const unhealthy = shard.replicas.find(({ state }) => state !== "ok" && state !== "joining");
  return shard.is_changing ? "changing" : unhealthy || shard.error ? "degraded" : "ok";
}

const STATE_TONES = {
  ok: "good",
  changing: "busy",
  degraded: "warn",
  "no leader": "bad",
  "no majority": "bad",
} as const;
const toneOfShard = (shard: Shard) => STATE_TONES[stateOf(shard) as keyof typeof STATE_TONES];

/** Only the keys of users have no name of a keyspace in front of them. */
function boundaryText(keyspace: KeyspaceName, key: string): string {
  return keyspace === "keys" && key !== "" ? key : `(${keyspace}) ${key}`.trim();
}

const startOf = ({ keyspace, start }: Shard) => boundaryText(keyspace, start);

function Start({ shard }: { shard: Shard }) {
  return shard.start ? <code class="key">{startOf(shard)}</code> : <span class="muted">the start</span>;
}

function End({ shard: { end } }: { shard: Shard }) {
  return end ? (
    <code class="key">{boundaryText(end.keyspace, end.key)}</code>
  ) : (
    <span class="muted">the end</span>
  );
}

function Keyspace({ data: { shards, nodes } }: { data: Shards }) {
  const [hovered, setHovered] = useState<number>();
  const colour = (node: number | null) =>
    node === null ? "transparent" : PALETTE[nodes.indexOf(node) % PALETTE.length];
  const maxBytes = Math.max(...shards.map((shard) => shard.size_bytes));
  const maxLoad = Math.max(...shards.map((shard) => shard.requests_per_s ?? 0));
  const bars = useMemo(() => {
    const width = shards.length > 150 ? 1 : 0.94;
    const heat = (value: number, max: number) => 0.1 + 0.9 * Math.sqrt(value / (max || 1));
    const bar = (label: string, draw: (shard: Shard) => object) => (
      <>
        <span>{label}</span>
        <svg viewBox={`0 0 ${shards.length} 1`} preserveAspectRatio="none" class={label.toLowerCase()}>
          {shards.map((shard, x) => (
            <rect x={x} width={width} height="1" data-position={x} {...draw(shard)} />
          ))}
        </svg>
      </>
    );
    return [
      bar("Leader", (shard) => ({ fill: colour(shard.leader) })),
      bar("Size", (shard) => ({ fill: PALETTE[3], opacity: heat(shard.size_bytes, maxBytes) })),
      bar("Load", (shard) => ({ fill: PALETTE[4], opacity: heat(shard.requests_per_s ?? 0, maxLoad) })),
      bar("State", (shard) => ({ class: toneOfShard(shard) })),
    ];
  }, [shards]);
  const positionAt = (event: Event) => Number((event.target as SVGElement).dataset.position);
  const shard = hovered === undefined ? undefined : shards[hovered];
  const select = (event: Event) => {
    const selected = shards[positionAt(event)];
    if (selected) navigate("shards", { id: selected.id });
  };
  const leaders = nodes.map((node) => ({
    node,
    led: shards.filter((shard) => shard.leader === node).length,
  }));
  return (
    <>
      <div
        class="keyspace"
        role="img"
        aria-label={`${plural(shards.length, "shard")} in key order. The table below has the same data.`}
        onPointerOver={(event) => setHovered(positionAt(event))}
        onPointerLeave={() => setHovered(undefined)}
        onClick={select}
      >
        {bars}
      </div>
      <div class="legend">
        {leaders.map(({ node, led }) => (
          <span>
            <i style={{ background: colour(node) }} /> Node {node} leads {count(led)}
          </span>
        ))}
        <span>
          <i style={{ background: PALETTE[3] }} /> Up to {bytes(maxBytes)}
        </span>
        <span>
          <i style={{ background: PALETTE[4] }} /> Up to {count(maxLoad)} requests/s
        </span>
      </div>
      <p class="muted preview">
        {shard
          ? `Shard ${shard.id}: ${stateOf(shard)}, ${bytes(shard.size_bytes)}, ${count(shard.requests_per_s)} requests/s, starts at ${startOf(shard)}`
          : "Point at a shard to see its figures."}
      </p>
    </>
  );
}

function ReplicaBadge({ replica: { node, state, lag_entries } }: { replica: Replica }) {
  const detail = state === "lagging" ? `${count(lag_entries)} entries behind` : state;
  return <Badge state={state === "ok" ? "" : state}>{state === "ok" ? node : `${node}: ${detail}`}</Badge>;
}

const SHARD_COLUMNS: Column<Shard>[] = [
  { title: "Shard", cell: (shard) => <strong>{shard.id}</strong> },
  { title: "Keyspace", cell: (shard) => shard.keyspaces.replaceAll(",", ", ") },
  { title: "Starts at", kind: "wide", cell: (shard) => <Start shard={shard} /> },
  { title: "Ends before", kind: "wide", cell: (shard) => <End shard={shard} /> },
  {
    title: "State",
    cell: (shard) => (
      <>
        <Badge state={stateOf(shard)} tone={toneOfShard(shard)} /> {shard.error}
      </>
    ),
  },
  { title: "Leader", kind: "number", cell: (shard) => shard.leader ?? "–" },
  {
    title: "Replicas",
    cell: (shard) =>
      shard.replicas.map((replica) => (
        <>
          <ReplicaBadge replica={replica} />{" "}
        </>
      )),
  },
  { title: "Size", kind: "number", cell: (shard) => bytes(shard.size_bytes) },
  { title: "Requests/s", kind: "number", cell: (shard) => count(shard.requests_per_s) },
];

/** Shards with a higher rank come first. Shards with the same rank are in key order. */
const ORDERS: { value: string; label: string; rank: (shard: Shard) => number }[] = [
  { value: "", label: "Problems first", rank: (shard) => Object.keys(STATE_TONES).indexOf(stateOf(shard)) },
  { value: "key", label: "By key", rank: () => 0 },
  { value: "size", label: "Largest first", rank: (shard) => shard.size_bytes },
  { value: "load", label: "Busiest first", rank: (shard) => shard.requests_per_s ?? 0 },
];

function searchShards(shards: Shard[], search: string, isId: boolean): Shard[] {
  const byId = shards.filter((shard) => `${shard.id}` === search);
  if (isId || byId.length > 0) return byId;
  return shards.filter((shard) => shard.keyspaces.includes(search) || startOf(shard).includes(search));
}

function ShardTable({ shards, query }: { shards: Shard[]; query: Route["query"] }) {
  const { id, search = id ?? "", key = "", order = "" } = query;
  const { rank } = ORDERS.find(({ value }) => value === order) ?? ORDERS[0]!;
  const findOwner = async (signal: AbortSignal) => (key ? call("GET shard", { key }, signal) : null);
  const owner = useData(findOwner, [key], key ? POLL_MS : undefined);
  // The link to a shard has `id`, which never matches a start key.
  const found = key
    ? shards.filter((shard) => shard.id === owner.data?.id)
    : searchShards(shards, search, !!id);
  const skip = Number(query.skip) || 0;
  const rows = found.sort((a, b) => rank(b) - rank(a)).slice(skip, skip + PAGE_SHARDS);
  const empty = id ? `Shard ${id} doesn't exist. It may have been merged.` : "No shard matches the search.";
  const table = <Table label="Shards" columns={SHARD_COLUMNS} rows={rows} empty={empty} />;
  return (
    <Card title="All shards" aside={plural(found.length, "shard")}>
      <form class="toolbar" onSubmit={onFields((fields) => navigate("shards", fields))}>
        <Field
          label="Shard of the key"
          name="key"
          initial={key}
          placeholder='order/7 or ("users", 42)'
          grow
        />
        <Field label="Or ID, keyspace or start key" name="search" initial={key ? "" : search} grow />
        <Choice
          label="Order"
          name="order"
          initial={order}
          options={ORDERS.map(({ value, label }) => [value, label])}
        />
        <button>Search</button>
      </form>
      {key ? <Show loaded={owner}>{() => table}</Show> : table}
      <Pager
        first={skip > 0 && link("shards", { search, order })}
        next={
          skip + PAGE_SHARDS < found.length && link("shards", { search, order, skip: skip + PAGE_SHARDS })
        }
      />
    </Card>
  );
}

function Events({ data: { events, shards } }: { data: Shards }) {
  const [showsAll, setShowsAll] = useState(false);
  const starts = new Map(shards.map((shard) => [shard.id, startOf(shard)]));
  const columns: Column<Shards["events"][number]>[] = [
    { title: "Time", cell: (event) => time(event.unix_ms) },
    {
      title: "Shard",
      cell: (event) => <a href={link("shards", { id: event.shard })}>Shard {event.shard}</a>,
    },
    { title: "Starts at", cell: (event) => <code class="key">{starts.get(event.shard) ?? "–"}</code> },
    { title: "Action", cell: (event) => event.action },
    { title: "Reason", kind: "wide", cell: (event) => event.reason },
  ];
  const rows = showsAll ? events : events.slice(0, SHOWN_EVENTS);
  const showAll = <button onClick={() => setShowsAll(true)}>Show all {count(events.length)}</button>;
  return (
    <Card title="Splits, merges and moves" aside={rows.length < events.length && showAll}>
      <Table
        label="Decisions"
        columns={columns}
        rows={rows}
        empty="No shard has been split, merged or moved yet."
      />
    </Card>
  );
}

export function ShardsPage({ query }: { query: Route["query"] }) {
  return (
    <Page title="Shards">
      <Show loaded={useData(loadShards, [], POLL_MS)}>
        {(data) => (
          <>
            <Alert
              message={
                data.survey_error && `Leaders, sizes and loads may be out of date: ${data.survey_error}`
              }
            />
            <Card title="Keyspace" aside={`As of ${time(data.surveyed_unix_ms)}`}>
              <Keyspace data={data} />
            </Card>
            <ShardTable shards={data.shards} query={query} />
            <Events data={data} />
          </>
        )}
      </Show>
    </Page>
  );
}
