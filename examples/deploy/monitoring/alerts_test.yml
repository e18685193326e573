# Tests of the alert rules: promtool test rules alerts_test.yml
#
# Each incident begins after 20 minutes. Its alert must be silent before, and must fire afterwards.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: up{job="kvorum", instance="db1"}
        values: 1x18 0 1 0x60
    alert_rule_test:
      - {alertname: KvorumNodeDown, eval_time: 22m}
      - alertname: KvorumNodeDown
        eval_time: 29m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, job: kvorum}
            exp_annotations:
              summary: Node db1 is down
              description: Restart the node. By default, its replicas are replaced after five minutes.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/node-down.md
  - interval: 1m
    input_series:
      - series: kvorum_ready{instance="db1"}
        values: 1x20 stale
    alert_rule_test:
      - {alertname: KvorumNoMetrics, eval_time: 25m}
      - alertname: KvorumNoMetrics
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No node reports metrics
              description: All nodes are down, or Prometheus doesn't scrape them. The other alerts can't fire.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/node-down.md
  - interval: 1m
    input_series:
      - series: kvorum_ready{instance="db1"}
        values: 1x20 0x60
    alert_rule_test:
      - {alertname: KvorumNodeNotReady, eval_time: 25m}
      - alertname: KvorumNodeNotReady
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1}
            exp_annotations:
              summary: Node db1 can't serve all requests
              description: Run kvorum doctor, which shows the reasons and the commands that fix them.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/not-ready.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="not_member"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumNotMember, eval_time: 25m}
      - alertname: KvorumNotMember
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: not_member}
            exp_annotations:
              summary: Node db1 is not a member of a cluster
              description: The node waits for its cluster, is stopping, or has been removed.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/node-down.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="node_down"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumPeerUnreachable, eval_time: 22m}
      - alertname: KvorumPeerUnreachable
        eval_time: 29m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: node_down}
            exp_annotations:
              summary: Node db1 can't reach another node
              description: The other node is down, or the network between them has failed.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/node-down.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="no_quorum"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumNoQuorum, eval_time: 21m}
      - alertname: KvorumNoQuorum
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: no_quorum}
            exp_annotations:
              summary: Node db1 can't reach the majority of a shard
              description: Writes and linearizable reads of the shard fail on this node.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/no-quorum.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="catching_up"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumCatchingUp, eval_time: 30m}
      - alertname: KvorumCatchingUp
        eval_time: 37m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: catching_up}
            exp_annotations:
              summary: A replica on db1 is behind
              description: Don't stop other nodes until it has caught up.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/catching-up.md
  - interval: 1m
    input_series:
      - series: kvorum_rebuild_timestamp_seconds{instance="db1", kind="lost_state"}
        values: _x21 1260x60
    alert_rule_test:
      - {alertname: KvorumLostState, eval_time: 20m}
      - alertname: KvorumLostState
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: lost_state}
            exp_annotations:
              summary: A replica on db1 has lost acknowledged writes
              description: Its data directory was rolled back, or its disk doesn't sync.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/lost-state.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="forked"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumForked, eval_time: 20m}
      - alertname: KvorumForked
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: forked}
            exp_annotations:
              summary: A replica on db1 has writes that its leader doesn't have
              description: Acknowledged writes may be lost. Keep the data directory of this node.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/forked.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="discarded_writes"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumDiscardedWrites, eval_time: 20m}
      - alertname: KvorumDiscardedWrites
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: discarded_writes}
            exp_annotations:
              summary: Node db1 has saved writes that the cluster doesn't have
              description: If the disk of another node was rolled back, they may have been acknowledged.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/forked.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="replicas_differ"}
        values: 0x20 1 0x60
    alert_rule_test:
      - {alertname: KvorumReplicasDiffer, eval_time: 20m}
      - alertname: KvorumReplicasDiffer
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: replicas_differ}
            exp_annotations:
              summary: Node db1 has a shard whose replicas differ
              description: No majority has the same data, so the shard refuses requests. Keep all data directories.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/corrupt-data.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="corrupt_data"}
        values: 0x20 1 0x60
    alert_rule_test:
      - {alertname: KvorumCorruptData, eval_time: 20m}
      - alertname: KvorumCorruptData
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: corrupt_data}
            exp_annotations:
              summary: Node db1 has found damaged data
              description: Check the disk, even if the replica has been rebuilt.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/corrupt-data.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="replica_stopped"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumReplicaStopped, eval_time: 22m}
      - alertname: KvorumReplicaStopped
        eval_time: 29m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: replica_stopped}
            exp_annotations:
              summary: A replica on db1 has stopped
              description: The node's log shows the fault.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/stalled.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="slow_disk"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumSlowDisk, eval_time: 21m}
      - alertname: KvorumSlowDisk
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: slow_disk}
            exp_annotations:
              summary: The disk of db1 is slow
              description: Writes to the disk take seconds.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/stalled.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="stalled"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumStalled, eval_time: 20m}
      - alertname: KvorumStalled
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: stalled}
            exp_annotations:
              summary: The disk of db1 has stalled
              description: Check the disk, and restart the node.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/stalled.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="link_down"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumLinkDown, eval_time: 21m}
      - alertname: KvorumLinkDown
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: link_down}
            exp_annotations:
              summary: Node db1 reaches another node only through a relay
              description: Repair the network between the two nodes.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/link-down.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="reduced_redundancy"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumReducedRedundancy, eval_time: 21m}
      - alertname: KvorumReducedRedundancy
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: reduced_redundancy}
            exp_annotations:
              summary: Node db1 writes without a replica whose disk is full
              description: Add space on the full node, or replace it.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/disk-full.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="disk_low"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumDiskLow, eval_time: 25m}
      - alertname: KvorumDiskLow
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: disk_low}
            exp_annotations:
              summary: The disk of db1 will soon be full
              description: Add space, or delete keys.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/disk-full.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="disk_full"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumDiskFull, eval_time: 20m}
      - alertname: KvorumDiskFull
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: disk_full}
            exp_annotations:
              summary: The disk of db1 is full
              description: Writes that need this node are refused. Add space, or delete keys.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/disk-full.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="clock_skew"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumClockSkew, eval_time: 21m}
      - alertname: KvorumClockSkew
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: clock_skew}
            exp_annotations:
              summary: The clock of db1 differs from the other clocks
              description: Check the time synchronisation.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/clock-skew.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="cluster_time"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumClusterTime, eval_time: 25m}
      - alertname: KvorumClusterTime
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: cluster_time}
            exp_annotations:
              summary: The cluster's time differs from the clocks, according to db1
              description: Timers, retention and restores use the time of the cluster.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/clock-skew.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="duplicate_node"}
        values: 0x20 1 0x60
    alert_rule_test:
      - {alertname: KvorumDuplicateNode, eval_time: 20m}
      - alertname: KvorumDuplicateNode
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: duplicate_node}
            exp_annotations:
              summary: Node db1 has found a copy of a node
              description: Stop the process that runs on a copy of a data directory.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/duplicate-node.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="foreign_cluster"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumForeignCluster, eval_time: 20m}
      - alertname: KvorumForeignCluster
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1, kind: foreign_cluster}
            exp_annotations:
              summary: Node db1 has the address of a member of another cluster
              description: Clients may use the wrong cluster.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/foreign-cluster.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="certificate_expiring"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumCertificateExpiresSoon, eval_time: 20m}
      - alertname: KvorumCertificateExpiresSoon
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: certificate_expiring}
            exp_annotations:
              summary: The certificate of db1 or of its CA expires soon
              description: Replace the files. The node needs no restart.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/certificate-expiring.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{instance="db1", kind="restore_unfinished"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumRestoreUnfinished, eval_time: 50m}
      - alertname: KvorumRestoreUnfinished
        eval_time: 57m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, kind: restore_unfinished}
            exp_annotations:
              summary: Node db1 reports an unfinished restore
              description: If the restore is no longer running, continue it or abandon it.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/restore-unfinished.md
  - interval: 1m
    input_series:
      - series: kvorum_requests_total{instance="db1", outcome="corrupt"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumCorruptReplies, eval_time: 20m}
      - alertname: KvorumCorruptReplies
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1}
            exp_annotations:
              summary: Requests to db1 fail because of damaged data
              description: See the node's log, and run kvorum checksum.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/corrupt-data.md
  - interval: 1m
    input_series:
      - series: kvorum_replica_term{instance="db1", shard="7"}
        values: 1x20 2+1x60
    alert_rule_test:
      - {alertname: KvorumFrequentElections, eval_time: 20m}
      - alertname: KvorumFrequentElections
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, shard: "7"}
            exp_annotations:
              summary: Shard 7 often elects a new leader
              description: Check the network, and the latency of the disks.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/frequent-elections.md
  - interval: 1m
    input_series:
      - series: kvorum_request_duration_seconds_bucket{instance="db1", kind="put", le="1"}
        values: 0+100x20 2000x60
      - series: kvorum_request_duration_seconds_bucket{instance="db1", kind="put", le="10"}
        values: 0+100x80
      - series: kvorum_request_duration_seconds_bucket{instance="db1", kind="put", le="+Inf"}
        values: 0+100x80
    alert_rule_test:
      - {alertname: KvorumSlowRequests, eval_time: 30m}
      - alertname: KvorumSlowRequests
        eval_time: 37m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1}
            exp_annotations:
              summary: More than 1 % of the requests on db1 take over a second
              description: Search the node's log for 'slow request', which gives the reasons.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/slow-requests.md
  - interval: 1m
    input_series:
      - series: kvorum_requests_total{instance="db1", outcome="overloaded"}
        values: 0x20 600+600x60
    alert_rule_test:
      - {alertname: KvorumOverloaded, eval_time: 30m}
      - alertname: KvorumOverloaded
        eval_time: 37m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1}
            exp_annotations:
              summary: Node db1 rejects requests
              description: The node is overloaded, or a user has reached a quota.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/overloaded.md
  - interval: 1m
    input_series:
      - series: kvorum_denied_requests_total{instance="db1"}
        values: 0x20 600+600x60
    alert_rule_test:
      - {alertname: KvorumManyDeniedRequests, eval_time: 25m}
      - alertname: KvorumManyDeniedRequests
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1}
            exp_annotations:
              summary: Node db1 denies many requests
              description: The audit log shows who sent them.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/denied-requests.md
  - interval: 1m
    input_series:
      - series: kvorum_audit_errors_total{instance="db1"}
        values: 0x20 1x60
    alert_rule_test:
      - {alertname: KvorumAuditLogFails, eval_time: 20m}
      - alertname: KvorumAuditLogFails
        eval_time: 27m
        exp_alerts:
          - exp_labels: {severity: critical, instance: db1}
            exp_annotations:
              summary: Node db1 can't write its audit log
              description: Check the disk. The entries are in the node's normal log.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/audit-log-fails.md
  - interval: 1m
    input_series:
      - series: kvorum_consumer_lag_seconds{instance="db1", consumer="orders"}
        values: 2000x80
      - series: kvorum_consumer_lag_entries{instance="db1", consumer="orders"}
        values: 0x20 5 5 stale
    alert_rule_test:
      - {alertname: KvorumConsumerLags, eval_time: 25m}
      - alertname: KvorumConsumerLags
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, consumer: orders}
            exp_annotations:
              summary: Consumer orders is more than 30 minutes behind
              description: It misses changes if it falls behind by more than the changelog retention.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/consumer-lags.md
  - interval: 1m
    input_series:
      - series: kvorum_index_lag_seconds{instance="db1", index="orders"}
        values: 2000x80
      - series: kvorum_index_lag_entries{instance="db1", index="orders"}
        values: 0x20 5 5 stale
    alert_rule_test:
      - {alertname: KvorumIndexLags, eval_time: 25m}
      - alertname: KvorumIndexLags
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, index: orders}
            exp_annotations:
              summary: Index orders is more than five minutes behind
              description: The index may have halted. Run kvorum index status.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/index-lags.md
  - name: long polls don't count as slow requests
    interval: 1m
    input_series:
      - series: kvorum_request_duration_seconds_bucket{instance="db1", kind="wait", le="1"}
        values: 0x30
      - series: kvorum_request_duration_seconds_bucket{instance="db1", kind="wait", le="10"}
        values: 0+100x30
      - series: kvorum_request_duration_seconds_bucket{instance="db1", kind="wait", le="+Inf"}
        values: 0+100x30
    alert_rule_test:
      - eval_time: 30m
        alertname: KvorumSlowRequests
  - interval: 1m
    input_series:
      - series: kvorum_workflow_backlog_age_seconds{instance="db1", namespace="shop", queue="orders", kind="activity"}
        values: 0+60x8 stale
      - series: kvorum_workflow_backlog_age_seconds{instance="db2", namespace="shop", queue="orders", kind="activity"}
        values: _x9 540+60x10 0x10
    alert_rule_test:
      - {alertname: KvorumTaskQueueStalls, eval_time: 10m}
      - {alertname: KvorumTaskQueueStalls, eval_time: 25m}
      - alertname: KvorumTaskQueueStalls
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, queue: orders, kind: activity}
            exp_annotations:
              summary: Tasks of the queue orders in shop wait for more than five minutes
              description: The queue has no workers, too few workers, or a rate limit.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/workflows-stall.md
  - interval: 1m
    input_series:
      - series: kvorum_workflow_task_failures_total{instance="db1", namespace="shop", queue="orders", kind="workflow", type="Ship"}
        values: 0 1x28 1+1x30
    alert_rule_test:
      - {alertname: KvorumWorkflowTasksFail, eval_time: 14m}
      - {alertname: KvorumWorkflowTasksFail, eval_time: 25m}
      - alertname: KvorumWorkflowTasksFail
        eval_time: 55m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, queue: orders, type: Ship}
            exp_annotations:
              summary: Workflows of the type Ship in shop keep failing their tasks
              description: The workflows are stuck until their code is corrected.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/workflows-stall.md
  - interval: 1m
    input_series:
      - series: kvorum_workflow_task_failures_total{instance="db1", namespace="shop", queue="orders", kind="activity", type="Pay"}
        values: 0+1x29 30+9x30
      - series: kvorum_workflow_task_wait_seconds_count{instance="db1", namespace="shop", queue="orders", kind="activity"}
        values: 0+10x60
    alert_rule_test:
      - {alertname: KvorumActivitiesFail, eval_time: 30m}
      - alertname: KvorumActivitiesFail
        eval_time: 55m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, queue: orders}
            exp_annotations:
              summary: Most activities of the queue orders in shop fail
              description: More than half of the attempts fail or time out.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/workflows-stall.md
  - interval: 1m
    input_series:
      - series: kvorum_workflow_timer_delay_seconds_bucket{instance="db1", namespace="shop", le="5"}
        values: 0+100x19 2000+50x20
      - series: kvorum_workflow_timer_delay_seconds_bucket{instance="db1", namespace="shop", le="15"}
        values: 0+100x40
      - series: kvorum_workflow_timer_delay_seconds_bucket{instance="db1", namespace="shop", le="+Inf"}
        values: 0+100x40
    alert_rule_test:
      - {alertname: KvorumWorkflowTimersLate, eval_time: 20m}
      - alertname: KvorumWorkflowTimersLate
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop}
            exp_annotations:
              summary: More than 1 % of the timers in shop are over five seconds late
              description: More timers are due than the cluster can process.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/workflows-stall.md
  - interval: 1m
    input_series:
      - series: kvorum_sink_up{instance="db1", consumer="orders"}
        values: 1x20 0x60
    alert_rule_test:
      - {alertname: KvorumSinkDown, eval_time: 25m}
      - alertname: KvorumSinkDown
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, consumer: orders}
            exp_annotations:
              summary: Sink orders is not writing to its target
              description: Run kvorum consumer list to see its state and its last error.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/sink-fails.md
  - interval: 1m
    input_series:
      - series: kvorum_sink_dead_letters{instance="db1", consumer="orders"}
        values: 0x20 2x60
    alert_rule_test:
      - {alertname: KvorumSinkDeadLetters, eval_time: 25m}
      - alertname: KvorumSinkDeadLetters
        eval_time: 32m
        exp_alerts:
          - exp_labels: {severity: warning, instance: db1, consumer: orders}
            exp_annotations:
              summary: Sink orders has dead letters
              description: Its target has refused rows, and may differ from the source.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/sink-fails.md
  - interval: 1m
    input_series:
      - series: kvorum_problems{job="kvorum", instance="db1", kind="backup_gap"}
        values: 0 0 1 1 1
      - series: kvorum_consumer_lag_entries{consumer="mail"}
        values: 9000000 9000000 Inf Inf Inf
    alert_rule_test:
      - {alertname: KvorumBackupGap, eval_time: 1m}
      - {alertname: KvorumConsumerTruncated, eval_time: 1m}
      - alertname: KvorumBackupGap
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum}
            exp_annotations:
              summary: The backups can't restore every moment
              description: A schedule has missed changes. kvorum doctor shows the time.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/backup-gap.md
      - alertname: KvorumConsumerTruncated
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: critical, consumer: mail}
            exp_annotations:
              summary: Consumer mail has lost its history
              description: The changelog no longer contains its next changes, so it must start again with a scan.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/consumer-lags.md
  # The node db2 has missed the last backup, and db3 has no replica of the system shard.
  - interval: 1m
    input_series:
      - series: kvorum_backup_age_seconds{job="kvorum", instance="db1"}
        values: 90000+60x400
      - series: kvorum_backup_age_seconds{job="kvorum", instance="db2"}
        values: 180000+60x400
      - series: kvorum_ready{job="kvorum", instance="db3"}
        values: 1x400
      - series: kvorum_ready{job="other", instance="db4"}
        values: 1x400
    alert_rule_test:
      - {alertname: KvorumBackupTooOld, eval_time: 55m}
      - alertname: KvorumBackupTooOld
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvorum}
            exp_annotations:
              summary: The last backup is more than 26 hours old
              description: Check the log of kvorum backup schedule.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/backup-failed.md
      - {alertname: KvorumNoBackup, eval_time: 5h}
      - alertname: KvorumNoBackup
        eval_time: 370m
        exp_alerts:
          - exp_labels: {severity: warning, job: other}
            exp_annotations:
              summary: The cluster has no backup
              description: Run kvorum backup schedule.
              runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/backup-failed.md
