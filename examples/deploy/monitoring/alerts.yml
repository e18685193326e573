# Alert rules for Prometheus. They assume that the scrape job is named kvorum.
#
# Some problems end by themselves, although their cause remains. Their alerts last for 30 minutes.
groups:
  - name: kvorum
    rules:
      - alert: KvorumNodeDown
        expr: up{job="kvorum"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} is down"
          description: "Restart the node. By default, its replicas are replaced after five minutes."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/node-down.md
      - alert: KvorumNoMetrics
        expr: absent(kvorum_ready)
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No node reports metrics"
          description: "All nodes are down, or Prometheus doesn't scrape them. The other alerts can't fire."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/node-down.md
      - alert: KvorumNodeNotReady
        expr: kvorum_ready == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} can't serve all requests"
          description: "Run kvorum doctor, which shows the reasons and the commands that fix them."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/not-ready.md
      - alert: KvorumNotMember
        expr: kvorum_problems{kind="not_member"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} is not a member of a cluster"
          description: "The node waits for its cluster, is stopping, or has been removed."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/node-down.md
      - alert: KvorumPeerUnreachable
        expr: kvorum_problems{kind="node_down"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} can't reach another node"
          description: "The other node is down, or the network between them has failed."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/node-down.md
      - alert: KvorumLinkDown
        expr: kvorum_problems{kind="link_down"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} reaches another node only through a relay"
          description: "Repair the network between the two nodes."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/link-down.md
      - alert: KvorumNoQuorum
        expr: kvorum_problems{kind="no_quorum"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} can't reach the majority of a shard"
          description: "Writes and linearizable reads of the shard fail on this node."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/no-quorum.md
      - alert: KvorumCatchingUp
        expr: kvorum_problems{kind="catching_up"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A replica on {{ $labels.instance }} is behind"
          description: "Don't stop other nodes until it has caught up."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/catching-up.md
      - alert: KvorumLostState
        expr: max_over_time(kvorum_problems{kind="lost_state"}[30m]) > 0 or time() - kvorum_rebuild_timestamp_seconds{kind="lost_state"} < 1800
        labels:
          severity: critical
        annotations:
          summary: "A replica on {{ $labels.instance }} has lost acknowledged writes"
          description: "Its data directory was rolled back, or its disk doesn't sync."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/lost-state.md
      - alert: KvorumForked
        expr: kvorum_problems{kind="forked"} > 0
        labels:
          severity: critical
        annotations:
          summary: "A replica on {{ $labels.instance }} has writes that its leader doesn't have"
          description: "Acknowledged writes may be lost. Keep the data directory of this node."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/forked.md
      - alert: KvorumDiscardedWrites
        expr: kvorum_problems{kind="discarded_writes"} > 0
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} has saved writes that the cluster doesn't have"
          description: "If the disk of another node was rolled back, they may have been acknowledged."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/forked.md
      - alert: KvorumReplicasDiffer
        expr: max_over_time(kvorum_problems{kind="replicas_differ"}[30m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has a shard whose replicas differ"
          description: "No majority has the same data, so the shard refuses requests. Keep all data directories."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/corrupt-data.md
      - alert: KvorumCorruptData
        expr: max_over_time(kvorum_problems{kind="corrupt_data"}[30m]) > 0 or time() - kvorum_rebuild_timestamp_seconds{kind="corrupt_data"} < 1800
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has found damaged data"
          description: "Check the disk, even if the replica has been rebuilt."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/corrupt-data.md
      - alert: KvorumReplicaStopped
        expr: kvorum_problems{kind="replica_stopped"} > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "A replica on {{ $labels.instance }} has stopped"
          description: "The node's log shows the fault."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/stalled.md
      - alert: KvorumSlowDisk
        expr: kvorum_problems{kind="slow_disk"} > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow"
          description: "Writes to the disk take seconds."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/stalled.md
      - alert: KvorumStalled
        expr: kvorum_problems{kind="stalled"} > 0
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} has stalled"
          description: "Check the disk, and restart the node."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/stalled.md
      - alert: KvorumDiskLow
        expr: kvorum_problems{kind="disk_low"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} will soon be full"
          description: "Add space, or delete keys."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/disk-full.md
      - alert: KvorumReducedRedundancy
        expr: kvorum_problems{kind="reduced_redundancy"} > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} writes without a replica whose disk is full"
          description: "Add space on the full node, or replace it."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/disk-full.md
      - alert: KvorumDiskFull
        expr: kvorum_problems{kind="disk_full"} > 0
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: "Writes that need this node are refused. Add space, or delete keys."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/disk-full.md
      - alert: KvorumClockSkew
        expr: kvorum_problems{kind="clock_skew"} > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the other clocks"
          description: "Check the time synchronisation."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/clock-skew.md
      - alert: KvorumClusterTime
        expr: kvorum_problems{kind="cluster_time"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The cluster's time differs from the clocks, according to {{ $labels.instance }}"
          description: "Timers, retention and restores use the time of the cluster."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/clock-skew.md
      - alert: KvorumDuplicateNode
        expr: max_over_time(kvorum_problems{kind="duplicate_node"}[30m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} has found a copy of a node"
          description: "Stop the process that runs on a copy of a data directory."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/duplicate-node.md
      - alert: KvorumForeignCluster
        expr: kvorum_problems{kind="foreign_cluster"} > 0
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has the address of a member of another cluster"
          description: "Clients may use the wrong cluster."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/foreign-cluster.md
      - alert: KvorumCertificateExpiresSoon
        expr: kvorum_problems{kind="certificate_expiring"} > 0
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} or of its CA expires soon"
          description: "Replace the files. The node needs no restart."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/certificate-expiring.md
      - alert: KvorumRestoreUnfinished
        expr: kvorum_problems{kind="restore_unfinished"} > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} reports an unfinished restore"
          description: "If the restore is no longer running, continue it or abandon it."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/restore-unfinished.md
      # This limit suits daily backups. Lower it if you back up more often.
      - alert: KvorumBackupTooOld
        expr: min by (job, namespace) (kvorum_backup_age_seconds) > 26 * 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The last backup is more than 26 hours old"
          description: "Check the log of kvorum backup schedule."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/backup-failed.md
      - alert: KvorumBackupGap
        expr: max by (job, namespace) (kvorum_problems{kind="backup_gap"}) > 0
        labels:
          severity: warning
        annotations:
          summary: "The backups can't restore every moment"
          description: "A schedule has missed changes. kvorum doctor shows the time."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/backup-gap.md
      # Remove this rule if the cluster needs no backups.
      - alert: KvorumNoBackup
        expr: count by (job, namespace) (kvorum_ready) unless count by (job, namespace) (kvorum_backup_age_seconds)
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "The cluster has no backup"
          description: "Run kvorum backup schedule."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/backup-failed.md
      - alert: KvorumCorruptReplies
        expr: sum by (instance) (increase(kvorum_requests_total{outcome="corrupt"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Requests to {{ $labels.instance }} fail because of damaged data"
          description: "See the node's log, and run kvorum checksum."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/corrupt-data.md
      - alert: KvorumFrequentElections
        expr: changes(kvorum_replica_term[15m]) > 5
        labels:
          severity: warning
        annotations:
          summary: "Shard {{ $labels.shard }} often elects a new leader"
          description: "Check the network, and the latency of the disks."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/frequent-elections.md
      - alert: KvorumSlowRequests
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(kvorum_request_duration_seconds_bucket{kind!="wait"}[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 1 % of the requests on {{ $labels.instance }} take over a second"
          description: "Search the node's log for 'slow request', which gives the reasons."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/slow-requests.md
      - alert: KvorumOverloaded
        expr: sum by (instance) (rate(kvorum_requests_total{outcome="overloaded"}[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} rejects requests"
          description: "The node is overloaded, or a user has reached a quota."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/overloaded.md
      - alert: KvorumManyDeniedRequests
        expr: rate(kvorum_denied_requests_total[5m]) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} denies many requests"
          description: "The audit log shows who sent them."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/denied-requests.md
      - alert: KvorumAuditLogFails
        expr: increase(kvorum_audit_errors_total[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} can't write its audit log"
          description: "Check the disk. The entries are in the node's normal log."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/audit-log-fails.md
      - alert: KvorumConsumerLags
        expr: kvorum_consumer_lag_seconds > 1800 unless kvorum_consumer_lag_entries == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Consumer {{ $labels.consumer }} is more than 30 minutes behind"
          description: "It misses changes if it falls behind by more than the changelog retention."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/consumer-lags.md
      - alert: KvorumConsumerTruncated
        expr: kvorum_consumer_lag_entries == +Inf
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Consumer {{ $labels.consumer }} has lost its history"
          description: "The changelog no longer contains its next changes, so it must start again with a scan."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/consumer-lags.md
      - alert: KvorumSinkDown
        expr: kvorum_sink_up == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Sink {{ $labels.consumer }} is not writing to its target"
          description: "Run kvorum consumer list to see its state and its last error."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/sink-fails.md
      - alert: KvorumSinkDeadLetters
        expr: kvorum_sink_dead_letters > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Sink {{ $labels.consumer }} has dead letters"
          description: "Its target has refused rows, and may differ from the source."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/sink-fails.md
      - alert: KvorumIndexLags
        expr: kvorum_index_lag_seconds > 300 unless kvorum_index_lag_entries == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Index {{ $labels.index }} is more than five minutes behind"
          description: "The index may have halted. Run kvorum index status."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/index-lags.md
      - alert: KvorumTaskQueueStalls
        expr: max by (namespace, queue, kind) (kvorum_workflow_backlog_age_seconds) > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Tasks of the queue {{ $labels.queue }} in {{ $labels.namespace }} wait for more than five minutes"
          description: "The queue has no workers, too few workers, or a rate limit."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/workflows-stall.md
      - alert: KvorumWorkflowTasksFail
        expr: sum by (namespace, queue, type) (increase(kvorum_workflow_task_failures_total{kind="workflow"}[15m])) > 0
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: "Workflows of the type {{ $labels.type }} in {{ $labels.namespace }} keep failing their tasks"
          description: "The workflows are stuck until their code is corrected."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/workflows-stall.md
      - alert: KvorumActivitiesFail
        expr: >-
          sum by (namespace, queue) (rate(kvorum_workflow_task_failures_total{kind="activity"}[10m]))
          > 0.5 * sum by (namespace, queue) (rate(kvorum_workflow_task_wait_seconds_count{kind="activity"}[10m]))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Most activities of the queue {{ $labels.queue }} in {{ $labels.namespace }} fail"
          description: "More than half of the attempts fail or time out."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/workflows-stall.md
      - alert: KvorumWorkflowTimersLate
        expr: histogram_quantile(0.99, sum by (namespace, le) (rate(kvorum_workflow_timer_delay_seconds_bucket[5m]))) > 5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 1 % of the timers in {{ $labels.namespace }} are over five seconds late"
          description: "More timers are due than the cluster can process."
          runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/workflows-stall.md
