{{- if .Values.monitoring.enabled }}
{{- $secret := .Values.monitoring.tlsSecretName | default (print (include "kvorum.name" .) "-user-prometheus") }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "kvorum.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The alerts expect the job kvorum.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "kvorum.nodeLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: https
      scheme: https
      interval: {{ .Values.monitoring.interval }}
      # The metrics of workflows have Temporal's namespace in the label namespace, which the operator also sets.
      honorLabels: true
      tlsConfig:
        serverName: {{ include "kvorum.domain" . }}
        ca:
          secret: {name: {{ $secret }}, key: ca.crt}
        cert:
          secret: {name: {{ $secret }}, key: tls.crt}
        keySecret: {name: {{ $secret }}, key: tls.key}
      # The address of a pod changes whenever the pod is replaced.
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance, action: replace}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "kvorum.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- .Files.Get "files/alerts.yml" | nindent 2 }}
    {{- if .Values.replicas }}
    - name: kvorum-pods
      rules:
        # A pod without an address is not a target of Prometheus, so KvorumNodeDown can't fire for it.
        - alert: KvorumPodMissing
          expr: >-
            {{- range until (int .Values.replicas) }}
            {{ if . }}or {{ end }}absent(up{job="kvorum", namespace="{{ $.Release.Namespace }}", instance="{{ include "kvorum.name" $ }}-{{ . }}"})
            {{- end }}
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: {{ quote "Pod {{ $labels.instance }} is pending or missing" }}
            description: "Run kubectl describe pod, whose events show the reason."
            runbook_url: https://github.com/kvorum/kvorum/blob/main/docs/runbooks/node-down.md
    {{- end }}
---
apiVersion: v1
kind: ConfigMap
{{ include "kvorum.metadata" (list . "-dashboard") }}
    grafana_dashboard: "1"
data:
  kvorum.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
