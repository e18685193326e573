# Scrapes three nodes that use TLS. Create the user and its certificate first:
#
#   kvorum role create monitoring
#   kvorum role grant monitoring read cluster
#   kvorum user create prometheus --role monitoring --no-password
#   kvorum cert create-client prometheus
rule_files: [alerts.yml]
scrape_configs:
  - job_name: kvorum
    scrape_interval: 15s
    scheme: https
    tls_config:
      ca_file: certs/ca.crt
      cert_file: certs/prometheus.crt
      key_file: certs/prometheus.key
    static_configs:
      - targets: ["db1.example:7480", "db2.example:7480", "db3.example:7480"]
