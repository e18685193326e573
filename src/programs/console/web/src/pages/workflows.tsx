// The list of Temporal workflows, with a search.

import { call } from "../api";
import { Badge, Card, Choice, type Column, Field, Page, Pager, Show, Table } from "../components";
import { duration, time } from "../format";
import { type Route, link, navigate, onFields, useData } from "../hooks";
import type { Workflow } from "../schema";

const STATUSES = ["Running", "Completed", "Failed", "Canceled", "Terminated", "ContinuedAsNew", "TimedOut"];

/** A run whose workflow tasks fail keeps its status, but makes no progress. */
export function Status({ status, isFailing }: { status: string; isFailing: boolean }) {
  return isFailing ? <Badge state="failing">{status}, but failing</Badge> : <Badge state={status} />;
}

function columns(namespace: string): Column<Workflow>[] {
  return [
    {
      title: "ID",
      cell: ({ id, run }) => (
        <a class="key" href={link("workflow", { namespace, id, run })}>
          {id}
        </a>
      ),
    },
    {
      title: "Status",
      cell: (workflow) => <Status status={workflow.status} isFailing={workflow.is_failing} />,
    },
    { title: "Type", kind: "wide", cell: (workflow) => workflow.type },
    { title: "Task queue", cell: (workflow) => workflow.task_queue },
    { title: "Started", cell: (workflow) => time(workflow.started_unix_ms) },
    {
      title: "Duration",
      kind: "number",
      cell: (workflow) =>
        duration(workflow.closed_unix_ms && workflow.closed_unix_ms - workflow.started_unix_ms),
    },
  ];
}

/** Combines the fields of the search into a query in Temporal's language. */
function queryOf({ search, status, where }: Route["query"]): string {
  const conditions = [
    search && `WorkflowId STARTS_WITH ${JSON.stringify(search)}`,
    status && `ExecutionStatus = ${JSON.stringify(status)}`,
    where && `(${where})`,
  ];
  return conditions.filter(Boolean).join(" AND ");
}

export function WorkflowsPage({ query }: { query: Route["query"] }) {
  const { namespace, search, status, where, page } = query;
  const filter = { namespace, search, status, where };
  const loaded = useData(
    (signal) => call("GET workflows", { namespace, query: queryOf(filter), page }, signal),
    [filter, page],
  );
  const submit = onFields((fields) =>
    link("", fields) === link("", query) ? loaded.reload() : navigate("workflows", fields),
  );
  const statuses = STATUSES.map((status): [string, string] => [status, status]);
  return (
    <Page title="Workflows">
      <form class="card toolbar" onSubmit={submit}>
        <Field
          label="Namespace"
          name="namespace"
          initial={namespace}
          placeholder={loaded.data?.namespace}
          list="namespaces"
          size={12}
        />
        <datalist id="namespaces">
          {loaded.data?.namespaces.map((value) => (
            <option value={value} />
          ))}
        </datalist>
        <Field label="ID starts with" name="search" initial={search} />
        <Choice label="Status" name="status" initial={status} options={[["", "All"], ...statuses]} />
        <Field label="Query" name="where" initial={where} placeholder={'WorkflowType = "Order"'} grow />
        <button class="primary">Search</button>
      </form>
      <Card title="Runs">
        <Show loaded={loaded}>
          {(data) => (
            <>
              <Table
                label="Workflows"
                columns={columns(data.namespace)}
                rows={data.workflows}
                empty="No workflows were found."
              />
              <Pager
                first={page && link("workflows", filter)}
                next={data.next_page !== null && link("workflows", { ...filter, page: data.next_page })}
              />
            </>
          )}
        </Show>
      </Card>
    </Page>
  );
}
