# Tests of the alert rules: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
tests:
  - name: a short restart raises no alert, but a longer outage does
    interval: 1m
    input_series:
      - series: up{job="kvorum", instance="db1"}
        values: 1 0 1 0 0 0 0
    alert_rule_test:
      - eval_time: 3m
        alertname: KvorumNodeDown
      - eval_time: 6m
        alertname: KvorumNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: kvorum, instance: db1}
            exp_annotations:
              summary: Node db1 is down
              description: Restart the node. By default, its replicas are replaced after five minutes.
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
