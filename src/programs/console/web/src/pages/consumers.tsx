// The named consumers of the changelog, with their lag over time.

import { call } from "../api";
import { LagCharts } from "../chart";
import { Badge, Card, type Column, Missing, Page, Show, Table } from "../components";
import { count, duration, time, timestampToUnixMs } from "../format";
import { type Route, extendHistory, link, missingSeconds, useData } from "../hooks";
import type { Consumer, LagPoint, Sink } from "../schema";

/** Nodes measure the lag at this interval. */
const POLL_MS = 5000;

/** Polls a list of consumers or indexes. After the first request, only the new part of each history is loaded. */
export function useLagHistories<Item extends { name: string; version?: number; lag: LagPoint[] }>(
  list: (seconds: number, signal: AbortSignal) => Promise<Item[]>,
) {
  async function load(signal: AbortSignal, previous?: { requestedMs: number; items: Item[] }) {
    const requestedMs = Date.now();
    const fresh = await list(missingSeconds(previous?.requestedMs, 10), signal);
    const items = fresh.map((item) => {
      const old = previous?.items.find(({ name, version }) => name === item.name && version === item.version);
      return { ...item, lag: extendHistory(old?.lag, item.lag) };
    });
    return { requestedMs, items };
  }
  return useData(load, [], POLL_MS);
}

export const LAG_COLUMNS: Column<{ lag: LagPoint[] }>[] = [
  { title: "Lag", kind: "number", cell: ({ lag }) => duration(lag.at(-1)?.lag_ms) },
  { title: "Unprocessed", kind: "number", cell: ({ lag }) => count(lag.at(-1)?.changes) },
];

function keysOf({ ranges }: Consumer): string {
  const describe = ({ start, end }: Consumer["ranges"][number]) =>
    end === null ? (start === "" ? "all" : `from ${start}`) : `${start} to ${end}`;
  return ranges.map(describe).join(", ") || "all";
}

const COLUMNS: Column<Consumer>[] = [
  { title: "Consumer", cell: ({ name }) => <a href={link("consumers", { name })}>{name}</a> },
  { title: "State", cell: (consumer) => <Badge state={consumer.state} /> },
  { title: "Keys", kind: "wide", cell: (consumer) => <code class="key">{keysOf(consumer)}</code> },
  {
    title: "Processed up to",
    cell: ({ done_ts }) => (done_ts === null ? "–" : time(timestampToUnixMs(done_ts))),
  },
  ...LAG_COLUMNS,
];

const SINK_COLUMNS: Column<Sink & { name: string }>[] = [
  { title: "Sink", cell: ({ name }) => name },
  { title: "Target", cell: ({ target }) => <code>{target}</code> },
  { title: "Snapshot rows", kind: "number", cell: (sink) => count(sink.snapshot_rows) },
  { title: "Dead letters", kind: "number", cell: (sink) => count(sink.dead_letters) },
  { title: "Last error", kind: "wide", cell: ({ error }) => error ?? "–" },
];

export function ConsumersPage({ query }: { query: Route["query"] }) {
  const loaded = useLagHistories(
    async (seconds, signal) => (await call("GET consumers", { seconds }, signal)).consumers,
  );
  const consumers = loaded.data?.items ?? [];
  const sinks = consumers.flatMap(({ name, sink }) => (sink ? [{ name, ...sink }] : []));
  const selected = query.name ? consumers.find(({ name }) => name === query.name) : consumers[0];
  return (
    <Page title="Consumers">
      {loaded.data && query.name && !selected && <Missing what={`Consumer ${query.name}`} />}
      <Card title="Named consumers">
        <Show loaded={loaded}>
          {({ items }) => (
            <Table
              label="Consumers"
              columns={COLUMNS}
              rows={items}
              empty="There are no consumers. To create one, run: kvorum watch --consumer NAME"
            />
          )}
        </Show>
      </Card>
      {sinks.length > 0 && (
        <Card title="Sinks">
          <Table label="Sinks" columns={SINK_COLUMNS} rows={sinks} empty="There are no sinks." />
        </Card>
      )}
      {selected && (
        <Card title={`Lag of ${selected.name}`}>
          <LagCharts name={selected.name} points={selected.lag} />
        </Card>
      )}
    </Page>
  );
}
