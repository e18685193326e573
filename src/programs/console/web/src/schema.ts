// The HTTP API. The pages are type-checked against these types, and the build generates the OpenAPI description from
// them. The browser tests check every reply of the server against that description.

/**
 * The data of kvorum's console. With TLS, requests need a token or a client certificate, and have the permissions of
 * this user. Names that end with `_ts` are timestamps of the cluster, and names that end with `unix_ms` are
 * milliseconds since 1970.
 */
export interface Endpoints {
  /** Verifies a password, and returns a token for the header `authorization: Bearer TOKEN`. Needs TLS. */
  "POST login": { body: { user: string; password: string }; reply: { token: string; lifetime_s: number } };
  /** Revokes the token of the request. After the reply, no node accepts it. Other tokens stay valid. */
  "POST logout": { body: {}; reply: {} };
  /** Returns the current user, and what this user may see. */
  "GET session": { reply: Session };
  /** Returns the nodes, the traffic, and the problems of nodes and shards. Needs the grant `read cluster`. */
  "GET overview": {
    query: {
      /** The length of the traffic history, from 0 to 900. The default is 10. */
      seconds?: number;
    };
    reply: Overview;
  };
  /** Returns the problems of the consumers, indexes and sagas that the user may read. */
  "GET problems": { reply: { problems: Problem[] } };
  /** Returns all shards, as of the placement driver's last survey. Needs the grant `read cluster`. */
  "GET shards": {
    query: {
      /** `surveyed_unix_ms` of the last reply. */
      known_unix_ms?: number;
    };
    reply: Shards;
    /** There has been no survey since `known_unix_ms`. */
    unchanged: null;
  };
  /** Returns the shard that contains a key, as of the last survey. Needs `read cluster`, and a grant for the key. */
  "GET shard": { query: { key: Key }; reply: { id: number } };
  /** Lists keys in order, with the beginning of each value. */
  "GET keys": {
    query: {
      prefix?: Key;
      /** Keys that contain this text after the prefix are combined into folders. */
      delimiter?: Key;
      /** `next` of the last reply. */
      from?: Key;
      /** The timestamp at which to read. The default is now. */
      at_ts?: number;
      /** From 1 to 200. The default is 50. */
      limit?: number;
    };
    reply: KeyPage;
  };
  /** Returns the value of a key, and its earlier versions. */
  "GET key": {
    query: {
      key: Key;
      /** The timestamp at which to read. The default is now. */
      at_ts?: number;
    };
    reply: KeyDetails;
  };
  /** Writes or deletes a key, unless it has changed since it was read. */
  "POST key": {
    body: {
      key: Key;
      /** `null` deletes the key. */
      value: string | null;
      /** `commit_ts` of the current version, or 0 if the key must not exist. */
      expected_commit_ts: number;
    };
    reply: { commit_ts: number };
  };
  /** Waits for changes to the keys with a prefix, and returns them in commit order. */
  "GET changes": {
    query: {
      prefix?: Key;
      /** `next_ts` of the last reply. The default is now. */
      after_ts?: number;
      /** How long to wait for the first change, from 500 to 30000. The default is 10000. */
      wait_ms?: number;
    };
    reply: ChangePage;
  };
  /** Lists the holders of locks and their waiters, oldest first, for the keys that the user may read. */
  "GET locks": { query: { prefix?: Key }; reply: Locks };
  /**
   * Releases the locks of a transaction, and makes it fail, unless it has already sent its commit. The user must be
   * allowed to write all keys that it has locked.
   */
  "POST cancel": {
    body: { transaction: string };
    reply: {
      /** 0 if the transaction has ended. */
      released_locks: number;
      /** The nodes that didn't reply, and may still have locks of the transaction. */
      unreachable_nodes: number[];
    };
  };
  /** Returns the most used keys of the last four to five minutes, among those that the user may read. */
  "GET hot_keys": {
    query: {
      prefix?: Key;
      /** The length of each list, from 1 to 200. The default is 10. */
      limit?: number;
    };
    reply: HotKeys;
  };
  /** Estimates the number of keys with a prefix, and their size with their current values, before compression. */
  "GET size": { query: { prefix?: Key }; reply: { keys: number; size_bytes: number } };
  /** Counts the keys with a prefix exactly. This can read all of them. */
  "GET count": { query: { prefix?: Key }; reply: { keys: number } };
  /** Lists the named consumers of the changelog. */
  "GET consumers": {
    query: {
      /** The length of the lag history, from 1 to 900. The default is 30. */
      seconds?: number;
    };
    reply: { consumers: Consumer[] };
  };
  /** Lists the versions of all query indexes. */
  "GET indexes": {
    query: {
      /** The length of the lag history, from 1 to 900. The default is 30. */
      seconds?: number;
    };
    reply: { indexes: Index[] };
  };
  /** Queries an index. The parameters have the same syntax as the options of `kvorum query`. */
  "GET query": {
    query: {
      index: string;
      where?: string;
      order?: string;
      search?: string;
      weights?: string;
      group_by?: string;
      aggregates?: string;
      /** With 1, returns results even if the index has halted, or if rows that it can't index could change them. */
      allow_incomplete?: number;
      /** From 1 to 200. The default is 50. */
      limit?: number;
      /** `next_page` of the last reply. */
      page?: string;
    };
    reply: QueryResult;
  };
  /** Lists sagas, newest first. */
  "GET sagas": {
    query: {
      /** A part of the ID. */
      search?: string;
      /** A status, `open` or `closed`. */
      status?: string;
      /** The name of the definition. */
      name?: string;
      /** `NAME=VALUE`. */
      attribute?: string;
      /** From 1 to 200. The default is 50. */
      limit?: number;
      /** `next_page` of the last reply. */
      page?: string;
    };
    reply: SagaPage;
  };
  /** Returns a saga with its steps and a page of its history. */
  "GET saga": {
    query: {
      id: string;
      /** `history_next` of the last reply. */
      history_from?: number;
    };
    reply: SagaDetails;
  };
  /** Changes the state of a saga. `cancel` needs the grant `write saga`, and the other actions need `admin saga`. */
  "POST saga": {
    body: {
      id: string;
      action: SagaAction;
      reason?: string;
      /** For `resolve`: the name of the step. */
      step?: string;
      /** For `resolve`: whether the step, or its compensation, has taken effect. */
      is_done?: boolean;
    };
    reply: { changed: boolean };
  };
  /** Lists the runs of Temporal workflows. */
  "GET workflows": {
    query: {
      /** The default is `default`, or else the first namespace that the user may read. */
      namespace?: string;
      /** A query in the language of `temporal workflow list`. */
      query?: string;
      /** From 1 to 200. The default is 50. */
      limit?: number;
      /** `next_page` of the last reply. */
      page?: string;
    };
    reply: WorkflowPage;
  };
  /** Returns a run of a workflow with a page of its history. */
  "GET workflow": {
    query: {
      namespace: string;
      id: string;
      /** The default is the latest run. */
      run?: string;
      /** `event_count` of the last reply. Unless the history is longer, the reply contains no events. */
      known_events?: number;
      /** `next_page` of the last reply. */
      page?: string;
    };
    reply: WorkflowDetails;
  };
  /** Cancels or terminates a workflow. Needs the grant `write namespace`. */
  "POST workflow": {
    body: { namespace: string; id: string; run?: string; action: WorkflowAction; reason?: string };
    reply: {};
  };
}

/** After an error of the kind `undetermined`, a change may have taken effect. */
export interface ErrorReply {
  error: { kind: string; message: string };
}

/** A key as text, or a tuple such as `("users", 42)`. `\\` is a backslash, and `\xNN` is any byte. */
export type Key = string;

/** A value, or its beginning. */
export interface Payload {
  encoding: "text" | "hex";
  data: string;
  /** The size of the whole value. */
  size_bytes: number;
  is_truncated: boolean;
}

export interface Session {
  /** `null` if the node doesn't use TLS. Everyone then has full access. */
  user: string | null;
  readable_prefixes: Key[];
  writable_prefixes: Key[];
  can_read: {
    cluster: boolean;
    keys: boolean;
    consumers: boolean;
    indexes: boolean;
    sagas: boolean;
    workflows: boolean;
  };
}

export interface Overview {
  cluster_id: string;
  /** The node that has replied. */
  served_by: number;
  /** How many more nodes can fail before some shard loses its majority. */
  tolerated_failures: number | null;
  /** The age of the data in the newest complete backup that a reachable node knows of. */
  backup_age_ms: number | null;
  nodes: ClusterNode[];
  /** The number of shards. */
  shards: number | null;
  /** The requests of all reachable nodes in intervals of two seconds, oldest first. */
  traffic: TrafficPoint[];
  problems: Problem[];
}

/** A node. Figures are `null` if they are unknown. */
export interface ClusterNode {
  id: number;
  address: string;
  zone: string | null;
  version: string;
  /** The state is `unknown` if the node runs a version without a console. */
  state: "serving" | "not ready" | "draining" | "decommissioning" | "unreachable" | "unknown";
  uptime_s: number | null;
  requests_per_s: number | null;
  p99_ms: number | null;
  /** Requests that were unavailable, undetermined, corrupt or overloaded, over ten seconds. */
  errors_per_s: number | null;
  /** The CPU time of the process per second. */
  cpu_cores: number | null;
  /** The resident memory of the process. */
  memory_bytes: number | null;
  memory_limit_bytes: number | null;
  /** Whether every shard would keep its majority without this one node, as of a few seconds ago. */
  safe_to_stop: boolean | null;
  /** Why the node is not safe to stop. */
  stop_obstacle: string | null;
  replicas: number | null;
  /** The number of shards that the node leads. */
  leaders: number | null;
  store_bytes: number | null;
  capacity_bytes: number | null;
}

export interface TrafficPoint {
  /** The end of the interval. */
  unix_ms: number;
  reads_per_s: number;
  writes_per_s: number;
  /** Requests for sagas, indexes, leases, changes and timestamps. */
  other_per_s: number;
  /** Requests that were unavailable, undetermined, corrupt or overloaded. The other rates exclude them. */
  errors_per_s: number;
  p50_ms: number | null;
  p99_ms: number | null;
}

export interface Problem {
  severity: "critical" | "warning";
  topic: "nodes" | "shards" | "consumers" | "indexes" | "sagas";
  message: string;
  /** A command that fixes the problem, or shows how to. */
  command: string;
  /** The advice of `kvorum doctor`, with commands in backticks, if it is more than `command`. */
  fix: string | null;
  /** A section of kvorum's documentation. */
  document: string;
}

export interface Shards {
  surveyed_unix_ms: number;
  /** Why there is no newer survey. Only the reachability of the nodes is then up to date. */
  survey_error: string | null;
  nodes: number[];
  /** In key order. Each shard ends where the next one starts. */
  shards: Shard[];
  /** The recent decisions of the placement driver and the completed splits, newest first. */
  events: { unix_ms: number; shard: number; action: string; reason: string }[];
}

export type Keyspace = "system" | "keys" | "indexes" | "sagas" | "internal";

export interface Shard {
  id: number;
  /** What the shard stores: `system`, `user-keys`, `indexes`, `sagas`, several of these with commas, or `all`. */
  keyspaces: string;
  /** The kind of data at the start of the shard. */
  keyspace: Keyspace;
  start: Key;
  /** The first key after the shard, or `null` if the shard extends to the end of its last keyspace. */
  end: { keyspace: Keyspace; key: Key } | null;
  leader: number | null;
  /** Whether more than half of the voting replicas work. Otherwise, the shard is unavailable. */
  has_majority: boolean;
  replicas: Replica[];
  size_bytes: number;
  requests_per_s: number | null;
  /** Whether the shard is being moved, split or merged. */
  is_changing: boolean;
  /** Why the last move, split or merge has failed. */
  error: string | null;
}

export interface Replica {
  node: number;
  state: "ok" | "lagging" | "joining" | "stopped" | "unreachable";
  /** The number of log entries by which the replica is behind its leader. A lag below 100 is reported as 0. */
  lag_entries: number;
}

export interface KeyVersion {
  version: number;
  commit_ts: number;
  create_ts: number;
  has_lease: boolean;
  expires_unix_ms: number | null;
  value: Payload;
}

export interface KeyPage {
  at_ts: number;
  /** `record` is `null` for a folder. */
  entries: { key: Key; record: KeyVersion | null }[];
  next: Key | null;
}

export interface KeyDetails {
  key: Key;
  at_ts: number;
  /** `null` if the key doesn't exist at `at_ts`. */
  record: KeyVersion | null;
  /** Up to 20 versions that are still stored, newest first, with the beginning of each value. */
  versions: KeyVersion[];
  can_write: boolean;
}

export interface Change {
  key: Key;
  commit_ts: number;
  /** The beginning of the new value, or `null` if the key was deleted. */
  value: Payload | null;
}

export interface ChangePage {
  changes: Change[];
  /** The number of changes that are missing, because the last transaction is too large for a reply. */
  omitted: number;
  /** Whether the reply is full, so that further changes may be waiting. */
  has_more: boolean;
  next_ts: number;
}

/** A lock, or a wait for one. */
export interface Lock {
  /** `committing` is a commit over several shards. Only its first key in each shard is listed. */
  state: "held" | "waiting" | "committing";
  /** The key, or the start of `range`. */
  key: Key;
  /** `null` unless the lock covers more than one key. */
  range: { start: Key; end: Key | null } | null;
  age_ms: number;
  /** The ID of the transaction or the single write. */
  transaction: string;
  user: string | null;
  /** The address of the client's connection. */
  client: string | null;
  label: string | null;
  /** The ID of the transaction for which this one waits. */
  blocked_by: string | null;
  shard: number;
  /** Whether the lock is held, and the user may write its keys. */
  can_cancel: boolean;
}

export interface Locks {
  /** At most 1,000. */
  locks: Lock[];
  /** Whether newer locks were omitted. */
  has_more: boolean;
  /** The nodes that didn't reply, and whose locks are missing. */
  unreachable_nodes: number[];
}

export interface HotKey {
  key: Key;
  /** Whether `key` has 256 bytes, and stands for all keys that begin with them. */
  is_prefix: boolean;
  /** The number of uses, estimated from a sample. */
  count: number;
}

/** Each list begins with its hottest key. */
export interface HotKeys {
  /** By gets and locking reads. Scans are not counted. */
  reads: HotKey[];
  writes: HotKey[];
  /** By aborted commits and waits for a lock. */
  conflicts: HotKey[];
  /** The nodes that didn't reply, and whose requests are missing. */
  unreachable_nodes: number[];
}

export interface LagPoint {
  unix_ms: number;
  lag_ms: number;
  /** The approximate number of unprocessed changes, or `null` if it is unknown. */
  changes: number | null;
  /** Whether unprocessed changes have been deleted from the changelog. */
  is_truncated: boolean;
}

export interface Consumer {
  name: string;
  /** `ok`, `scanning`, `lagging`, `truncated`, `unknown`, or the state of its sink. */
  state: string;
  ranges: { start: Key; end: Key | null }[];
  /** The consumer has acknowledged all changes up to this timestamp. */
  done_ts: number | null;
  /** Null unless the consumer belongs to a sink. */
  sink: Sink | null;
  lag: LagPoint[];
}

export interface Sink {
  /** The target's address, without secrets. */
  target: string;
  state: string;
  /** The last error, unless a later write has succeeded. */
  error: string | null;
  snapshot_rows: number;
  dead_letters: number;
}

export interface Index {
  name: string;
  version: number;
  /** Whether queries use this version. Otherwise, it is being built. */
  is_active: boolean;
  kind: string;
  prefix: Key;
  on: string[];
  measure: string | null;
  covering: string[];
  stemming: string | null;
  /** The filter of a partial index. */
  filter: string | null;
  state: string;
  error: string | null;
  /** The number of rows that could not be indexed. */
  dead_letters: number;
  lag: LagPoint[];
}

export interface QueryResult {
  /** Rows or groups. Each cell contains JSON as text, so that large numbers keep all of their digits. */
  items: {
    key: Key | null;
    cells: { name: string; json: string }[];
    /** The BM25 score in a search. */
    score: number | null;
    /** Excerpts of the fields that match a search: escaped HTML, with the matches in `<mark>`. */
    highlights: { name: string; html: string }[];
  }[];
  /** The number of results on all pages of a search. */
  total_hits: number | null;
  plan: string[];
  /** The results include all changes up to this timestamp. */
  watermark_ts: number;
  /** Why the index has halted. */
  halted: string | null;
  dead_letters: number;
  next_page: string | null;
}

export type SagaAction = "retry" | "resolve" | "resume" | "pause" | "cancel" | "terminate";

/** A statement about a step with which an operator can unblock a saga. */
export interface SagaResolution {
  step: string;
  task: "action" | "compensation";
  is_done: boolean;
}

export interface Saga {
  id: string;
  name: string;
  version: number;
  status: "running" | "paused" | "compensating" | "completed" | "compensated" | "cancelled" | "terminated";
  reason: string | null;
  started_unix_ms: number;
  closed_unix_ms: number | null;
  active_steps: string[];
  attributes: { [name: string]: string };
  parent: string | null;
}

export interface SagaPage {
  sagas: Saga[];
  /** Whether the search has stopped after five seconds. Filter by status, name or attribute to find the others. */
  is_partial: boolean;
  next_page: string | null;
}

export interface SagaTask {
  status: string;
  attempts: number;
  worker: string | null;
  /** Why the last unsuccessful attempt has failed. */
  error: string | null;
  /** When the lease of a running task ends, or when the next attempt is due. */
  due_unix_ms: number | null;
  is_outcome_unknown: boolean;
}

export interface SagaStep {
  name: string;
  kind: string;
  /** Steps of the same stage run in parallel. */
  stage: number;
  is_pivot: boolean;
  action: SagaTask | null;
  compensation: SagaTask | null;
  check: SagaTask | null;
  output: Payload | null;
}

export interface SagaEvent {
  number: number;
  unix_ms: number;
  event: string;
  step: string | null;
  task: "action" | "compensation" | "check" | null;
  attempt: number | null;
  detail: string | null;
}

export interface SagaDetails {
  saga: Saga;
  now_unix_ms: number;
  input: Payload;
  steps: SagaStep[];
  history: SagaEvent[];
  history_next: number | null;
  /** The actions that fit the saga's state, and that the user may use. */
  actions: SagaAction[];
  /** The choices for the action `resolve`. */
  resolutions: SagaResolution[];
}

export type WorkflowAction = "cancel" | "terminate";

/** A run of a Temporal workflow. */
export interface Workflow {
  id: string;
  run: string;
  type: string;
  status: string;
  /** Whether the run is open, and its last five workflow tasks have failed or timed out. */
  is_failing: boolean;
  task_queue: string;
  started_unix_ms: number;
  closed_unix_ms: number | null;
  parent: { id: string; run: string } | null;
}

export interface WorkflowPage {
  namespace: string;
  /** Up to 100 namespaces that the user may read. */
  namespaces: string[];
  workflows: Workflow[];
  next_page: string | null;
}

export interface WorkflowEvent {
  id: number;
  unix_ms: number;
  /** Temporal's event type, such as `timer fired`. */
  event: string;
  /** The ID of the event with which the activity, timer or child began. */
  began_with: number | null;
  /** The type of an activity or a child, the ID of a timer, or the name of a signal or a marker. */
  name: string | null;
  /** The ID of an activity, a child or the next run, the name of a worker, or a reason. */
  detail: string | null;
  attempt: number | null;
  /** The first 4 KiB of up to ten inputs or results. */
  payloads: Payload[];
  error: string | null;
}

export interface WorkflowDetails {
  workflow: Workflow;
  now_unix_ms: number;
  pending_activities: { id: string; state: string; attempt: number; error: string | null }[];
  /** The attempt of the pending workflow task. Above 1, the previous attempts have failed or timed out. */
  task_attempt: number | null;
  /** The length of the whole history. */
  event_count: number;
  events: WorkflowEvent[];
  next_page: string | null;
  /** The actions that fit the workflow's state, and that the user may use. */
  actions: WorkflowAction[];
}
