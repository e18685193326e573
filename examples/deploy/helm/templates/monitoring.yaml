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
---
apiVersion: v1
kind: ConfigMap
{{ include "kvorum.metadata" (list . "-dashboard") }}
    grafana_dashboard: "1"
data:
  kvorum.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
