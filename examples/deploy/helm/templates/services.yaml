{{- define "kvorum.service" -}}
selector: {{- include "kvorum.nodeLabels" . | nindent 2 }}
ports:
  {{- range $name, $port := include "kvorum.ports" . | fromYaml }}
  - {name: {{ $name }}, port: {{ $port }}}
  {{- end }}
{{- end -}}
apiVersion: v1
kind: Service
{{ include "kvorum.metadata" (list . "") }}
spec:
  # This service only provides DNS names. Nodes need them before they are ready, and while they leave.
  clusterIP: None
  publishNotReadyAddresses: true
  {{- include "kvorum.service" . | nindent 2 }}
---
apiVersion: v1
kind: Service
{{ include "kvorum.metadata" (list . "-client") }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- include "kvorum.service" . | nindent 2 }}
