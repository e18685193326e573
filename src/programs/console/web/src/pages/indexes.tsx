// Query indexes: their definitions, their lag, and a query box.

import { call } from "../api";
import { LagCharts } from "../chart";
import {
  Alert,
  Badge,
  Card,
  Choice,
  type Column,
  Field,
  Missing,
  Page,
  Pager,
  Show,
  Table,
} from "../components";
import { count, plural, preciseTime, timestampToUnixMs } from "../format";
import { type Route, link, navigate, onFields, useData } from "../hooks";
import type { Index, QueryResult } from "../schema";
import { LAG_COLUMNS, useLagHistories } from "./consumers";

function definitionOf({ kind, on, filter, measure, stemming, covering }: Index): string {
  const parts = [
    `${kind} on ${on.join(", ")}`,
    filter && `where ${filter}`,
    measure && `measure ${measure}`,
    stemming && `stemming ${stemming}`,
  ];
  return [...parts, covering.length > 0 && `covering ${covering.join(", ")}`].filter(Boolean).join("; ");
}

const INDEX_COLUMNS: Column<Index>[] = [
  { title: "Index", cell: ({ name }) => <a href={link("indexes", { index: name })}>{name}</a> },
  { title: "Version", kind: "number", cell: (index) => `${index.version}${index.is_active ? "" : " (new)"}` },
  { title: "State", cell: (index) => <Badge state={index.state} /> },
  {
    title: "Prefix",
    cell: ({ prefix }) => (
      <a class="key" href={link("data", { prefix })}>
        {prefix || "all keys"}
      </a>
    ),
  },
  { title: "Definition", kind: "wide", cell: (index) => <code>{definitionOf(index)}</code> },
  ...LAG_COLUMNS,
  { title: "Missing rows", kind: "number", cell: (index) => count(index.dead_letters) },
];

const ENTITIES: Record<string, string> = { amp: "&", lt: "<", gt: ">", quot: '"', "#39": "'" };

/** Shows an excerpt without inserting HTML into the page. */
function Excerpt({ name, html }: { name: string; html: string }) {
  const parts = html
    .split(/<\/?mark>/)
    .map((part) => part.replace(/&(#?\w+);/g, (all, entity) => ENTITIES[entity] ?? all));
  return (
    <div>
      <code class="muted">{name}:</code>{" "}
      {parts.map((part, position) => (position % 2 ? <mark>{part}</mark> : part))}
    </div>
  );
}

const SEARCH_COLUMNS: Column<QueryResult["items"][number]>[] = [
  { title: "Score", kind: "number", cell: ({ score }) => score?.toPrecision(3) },
  {
    title: "Matches",
    kind: "wide",
    cell: ({ highlights }) => highlights.map((field) => <Excerpt {...field} />),
  },
];

function resultColumns({ items, total_hits }: QueryResult): Column<QueryResult["items"][number]>[] {
  const cells = (items[0]?.cells ?? []).map(({ name }, position) => ({
    title: name,
    cell: (item: QueryResult["items"][number]) => <code>{item.cells[position]?.json}</code>,
  }));
  if (items[0]?.key == null) return cells;
  return [
    {
      title: "Key",
      cell: ({ key }) => (
        <a class="key" href={link("key", { key })}>
          {key}
        </a>
      ),
    },
    ...(total_hits === null ? [] : SEARCH_COLUMNS),
    ...cells,
  ];
}

function Results({ result, query }: { result: QueryResult; query: Route["query"] }) {
  return (
    <>
      <Alert message={result.halted && `The results are out of date: ${result.halted}`} />
      {query.allow_incomplete === "1" && result.dead_letters > 0 && (
        <p class="notice warn">
          {plural(result.dead_letters, "row")} could not be indexed, so the results may be incomplete.
        </p>
      )}
      <h3>Plan</h3>
      <pre role="group" aria-label="Plan" tabIndex={0}>
        {result.plan.join("\n")}
      </pre>
      <h3>
        {result.total_hits === null ? "Results" : plural(result.total_hits, "hit")} as of{" "}
        {preciseTime(timestampToUnixMs(result.watermark_ts))}
      </h3>
      <Table
        label="Results"
        columns={resultColumns(result)}
        rows={result.items}
        empty="No rows match the query."
      />
      <Pager
        first={query.page && link("indexes", { ...query, page: null })}
        next={result.next_page !== null && link("indexes", { ...query, page: result.next_page })}
      />
    </>
  );
}

function QueryBox({ index, query }: { index: Index; query: Route["query"] }) {
  const { search, weights, where, order, group_by, aggregates, page, run } = query;
  const allow_incomplete = Number(query.allow_incomplete === "1");
  const request = {
    index: index.name,
    search,
    weights,
    where,
    order,
    group_by,
    aggregates,
    allow_incomplete,
    page,
  };
  const loaded = useData(async (signal) => (run ? call("GET query", request, signal) : null), [request, run]);
  const submit = onFields((fields) => {
    navigate("indexes", { index: index.name, ...fields, run: 1 });
    loaded.reload();
  });
  return (
    <Card title={`Query ${index.name}`}>
      <form class="toolbar" onSubmit={submit}>
        {index.kind === "text" && (
          <>
            <Field
              label="Search"
              name="search"
              initial={search}
              placeholder={'red "desk lamp" dim* -led'}
              grow
            />
            <Field label="Weights" name="weights" initial={weights} placeholder="name=10" size={12} />
          </>
        )}
        <Field label="Where" name="where" initial={where} placeholder={'team = "blue" and score > 10'} grow />
        {index.kind !== "text" && (
          <>
            <Field label="Order" name="order" initial={order} size={12} />
            <Field label="Group by" name="group_by" initial={group_by} size={12} />
            <Field label="Aggregates" name="aggregates" initial={aggregates} size={12} />
          </>
        )}
        <Choice
          label="Incomplete results"
          name="allow_incomplete"
          initial={String(allow_incomplete)}
          options={[
            ["0", "Fail"],
            ["1", "Show"],
          ]}
        />
        <button class="primary">Run query</button>
      </form>
      <Show loaded={loaded}>{(result) => result && <Results result={result} query={query} />}</Show>
    </Card>
  );
}

export function IndexesPage({ query }: { query: Route["query"] }) {
  const loaded = useLagHistories(
    async (seconds, signal) => (await call("GET indexes", { seconds }, signal)).indexes,
  );
  const indexes = loaded.data?.items ?? [];
  // A query runs only on the index that its link names.
  const selectedName = query.index ?? (query.run ? undefined : indexes[0]?.name);
  const selected = indexes.find(({ name }) => name === selectedName);
  return (
    <Page title="Indexes">
      {loaded.data && query.index && !selected && <Missing what={`Index ${query.index}`} />}
      {indexes.map(({ name, version, error }) => (
        <Alert message={error && `Index ${name}, version ${version}: ${error}`} />
      ))}
      <Card title="Definitions">
        <Show loaded={loaded}>
          {({ items }) => (
            <Table
              label="Indexes"
              columns={INDEX_COLUMNS}
              rows={items}
              empty="There are no indexes. To create one, run: kvorum index create"
            />
          )}
        </Show>
      </Card>
      {selected && <QueryBox key={selected.name} index={selected} query={query} />}
      {selected && (
        <Card title={`Lag of ${selected.name}`}>
          <LagCharts name={selected.name} points={selected.lag} />
        </Card>
      )}
    </Page>
  );
}
