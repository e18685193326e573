// The overview: problems, traffic and nodes.

import type { ComponentChildren } from "preact";
import { call } from "../api";
import { Chart } from "../chart";
import { Alert, Badge, Card, type Column, Facts, Page, Show, Table } from "../components";
import { bytes, count, duration, plural, sentence } from "../format";
import { extendHistory, link, missingSeconds, useData } from "../hooks";
import type { ClusterNode, Overview, Problem } from "../schema";

const POLL_MS = 1500;
/** The search for paused sagas is more expensive than the rest of the page. */
const APPLICATIONS_POLL_MS = 60_000;
const REPOSITORY = "https://github.com/kvorum/kvorum/blob/main/";

type TimedOverview = Overview & { requestedMs: number };

async function loadOverview(signal: AbortSignal, previous?: TimedOverview): Promise<TimedOverview> {
  const requestedMs = Date.now();
  const reply = await call("GET overview", { seconds: missingSeconds(previous?.requestedMs, 6) }, signal);
  return { ...reply, requestedMs, traffic: extendHistory(previous?.traffic, reply.traffic) };
}

const withDetail = (value: ComponentChildren, detail: string | null | false) => (
  <>
    {value} <div class="muted">{detail}</div>
  </>
);

function usage(used: number | null, limit: number | null) {
  if (used === null || limit === null) return bytes(used);
  return withDetail(
    <span class={used > limit * 0.85 ? "error" : undefined}>{bytes(used)}</span>,
    `of ${bytes(limit)}`,
  );
}

function safeToStop({ safe_to_stop: isSafe }: ClusterNode) {
  return isSafe === null ? (
    "–"
  ) : (
    <span class={`badge ${isSafe ? "good" : "warn"}`}>{isSafe ? "yes" : "no"}</span>
  );
}

function tolerance(failures: number | null): string {
  if (failures === null) return "It is unknown how many node failures the cluster tolerates.";
  return `The cluster now tolerates ${plural(failures, "node failure")}.`;
}

const NODE_COLUMNS: Column<ClusterNode>[] = [
  { title: "Node", cell: (node) => <strong>{node.id}</strong> },
  { title: "Address and zone", cell: (node) => withDetail(<code>{node.address}</code>, node.zone) },
  {
    title: "State",
    cell: (node) =>
      withDetail(
        <Badge state={node.state} />,
        node.uptime_s !== null && `up ${duration(node.uptime_s * 1000)}`,
      ),
  },
  { title: "Safe to stop", cell: safeToStop },
  {
    title: "Requests/s",
    kind: "number",
    cell: (node) =>
      withDetail(count(node.requests_per_s), node.p99_ms !== null && `p99 ${duration(node.p99_ms)}`),
  },
  {
    title: "Errors/s",
    kind: "number",
    cell: ({ errors_per_s: rate }) => <span class={rate ? "error" : undefined}>{count(rate)}</span>,
  },
  {
    title: "CPU",
    kind: "number",
    cell: ({ cpu_cores: cores }) => (cores === null ? "–" : `${Math.round(cores * 100)} %`),
  },
  { title: "Memory", kind: "number", cell: (node) => usage(node.memory_bytes, node.memory_limit_bytes) },
  { title: "Disk", kind: "number", cell: (node) => usage(node.store_bytes, node.capacity_bytes) },
  {
    title: "Replicas",
    kind: "number",
    cell: (node) => withDetail(count(node.replicas), node.leaders !== null && `leads ${count(node.leaders)}`),
  },
  { title: "Version", cell: (node) => node.version },
];

/** Shows advice whose commands are in backticks. */
function Fix({ text }: { text: string }) {
  const parts = sentence(text).split("`");
  return <p>{parts.map((part, position) => (position % 2 ? <code>{part}</code> : part))}</p>;
}

function ProblemItem({ problem }: { problem: Problem }) {
  const { severity, topic, message, command, fix, document } = problem;
  return (
    <li>
      <Badge state={severity} />
      <div class="message">
        {message}
        {fix && <Fix text={fix} />}
      </div>
      <span class="buttons">
        {!fix && <code>{command}</code>}
        {topic !== "nodes" && (
          <a href={link(topic, { status: topic === "sagas" ? "paused" : null })}>Show {topic}</a>
        )}
        <a href={REPOSITORY + document} target="_blank" rel="noreferrer" title={document}>
          Documentation
        </a>
      </span>
    </li>
  );
}

function Summary({ overview }: { overview: Overview }) {
  const { nodes, shards, traffic, backup_age_ms: backupAgeMs } = overview;
  // Without an answer from the system shard, a backup may exist that no reachable node knows of.
  const hasNoBackup = backupAgeMs === null && overview.tolerated_failures !== null;
  const last = traffic.at(-1);
  const sizes = nodes.flatMap((node) => node.store_bytes ?? []);
  const facts = {
    "Nodes up": `${nodes.filter((node) => node.state !== "unreachable").length} of ${nodes.length}`,
    Shards: count(shards),
    "Requests/s": count(last && last.reads_per_s + last.writes_per_s + last.other_per_s),
    "p50 latency": duration(last?.p50_ms),
    "p99 latency": duration(last?.p99_ms),
    "On disk": bytes(sizes.length > 0 ? sizes.reduce((sum, size) => sum + size) : null),
    "Age of last backup": hasNoBackup ? "None" : duration(backupAgeMs),
  };
  return <Facts large facts={facts} />;
}

function Traffic({ points }: { points: Overview["traffic"] }) {
  return (
    <div class="columns">
      <Card title="Requests per second">
        <Chart
          label="Requests per second"
          points={points}
          series={{
            Reads: (at) => at.reads_per_s,
            Writes: (at) => at.writes_per_s,
            Other: (at) => at.other_per_s,
            Errors: (at) => at.errors_per_s,
          }}
          format={count}
        />
      </Card>
      <Card title="Latency">
        <Chart
          label="Latency"
          points={points}
          series={{ p50: (at) => at.p50_ms, p99: (at) => at.p99_ms }}
          format={duration}
        />
      </Card>
    </div>
  );
}

export function OverviewPage() {
  const loaded = useData(loadOverview, [], POLL_MS);
  const applications = useData((signal) => call("GET problems", {}, signal), [], APPLICATIONS_POLL_MS);
  const problems = [...(loaded.data?.problems ?? []), ...(applications.data?.problems ?? [])];
  problems.sort((a, b) => Number(b.severity === "critical") - Number(a.severity === "critical"));
  const noProblems = applications.data ? "Nothing needs attention." : "Nodes and shards are healthy.";
  return (
    <Page title="Overview">
      <Show loaded={loaded}>
        {(overview) => (
          <>
            <Summary overview={overview} />
            <Card title="Needs attention">
              <div aria-live="polite">
                {problems.length === 0 && <p class="notice good">{noProblems}</p>}
                <ul class="problems">
                  {problems.map((problem) => (
                    <ProblemItem key={problem.message} problem={problem} />
                  ))}
                </ul>
              </div>
              <Alert
                message={
                  applications.error && `Can't check consumers, indexes and sagas: ${applications.error}`
                }
              />
            </Card>
            <Traffic points={overview.traffic} />
            <Card
              title="Nodes"
              aside={`${tolerance(overview.tolerated_failures)} Cluster ${overview.cluster_id}, as seen from node ${overview.served_by}`}
            >
              <Table label="Nodes" columns={NODE_COLUMNS} rows={overview.nodes} />
              {overview.nodes
                .filter((node) => node.stop_obstacle)
                .map((node) => (
                  <p key={node.id} class="muted">
                    Node {node.id} is not safe to stop: {node.stop_obstacle}.
                  </p>
                ))}
            </Card>
          </>
        )}
      </Show>
    </Page>
  );
}
