# Alert rules for Prometheus. They assume that the scrape job is named kvorum.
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
      - alert: KvorumNodeNotReady
        expr: kvorum_ready == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} can't serve all of its shards"
          description: "The path /readyz gives the reasons. Most likely, a shard has lost the majority of its replicas."
      - alert: KvorumReplicaStopped
        expr: kvorum_replica_stopped == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The replica of shard {{ $labels.shard }} on {{ $labels.instance }} has stopped"
          description: "The node's log shows the fault."
      - alert: KvorumFrequentElections
        expr: changes(kvorum_replica_term[15m]) > 5
        labels:
          severity: warning
        annotations:
          summary: "Shard {{ $labels.shard }} often elects a new leader"
          description: "Check the network, and the latency of the disks."
      - alert: KvorumSlowRequests
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(kvorum_request_duration_seconds_bucket{kind!="wait"}[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 1 % of the requests on {{ $labels.instance }} take over a second"
          description: "Search the node's log for 'slow request', which gives the reasons."
      - alert: KvorumOverloaded
        expr: sum by (instance) (rate(kvorum_requests_total{outcome="overloaded"}[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} rejects requests"
          description: "The node is overloaded, or a user has reached a quota."
      - alert: KvorumCorruptData
        expr: sum by (instance) (rate(kvorum_requests_total{outcome="corrupt"}[5m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} has found damaged data"
          description: "See the node's log, and run kvorum checksum."
      - alert: KvorumCertificateExpiresSoon
        expr: kvorum_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in less than 14 days"
          description: "Replace its files. The node needs no restart."
      - alert: KvorumManyDeniedRequests
        expr: rate(kvorum_denied_requests_total[5m]) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Node {{ $labels.instance }} denies many requests"
          description: "The audit log shows who sent them."
      - alert: KvorumAuditLogFails
        expr: increase(kvorum_audit_errors_total[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.instance }} can't write its audit log"
          description: "Check the disk. The entries are in the node's normal log."
      - alert: KvorumConsumerLags
        expr: kvorum_consumer_lag_seconds > 1800 and kvorum_consumer_lag_entries > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Consumer {{ $labels.consumer }} is more than 30 minutes behind"
          description: "It misses changes if it falls behind by more than the changelog retention."
      - alert: KvorumIndexLags
        expr: kvorum_index_lag_seconds > 300 and kvorum_index_lag_entries > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Index {{ $labels.index }} is more than five minutes behind"
          description: "Run kvorum index status."
