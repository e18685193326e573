{{- define "kvorum.bootstrapPod" -}}
{{ include "kvorum.pod" (list . "bootstrap") }}
  serviceAccountName: {{ include "kvorum.name" . }}-bootstrap
  restartPolicy: OnFailure
  containers:
    - name: bootstrap
      {{- include "kvorum.container" . | nindent 6 }}
      args:
        - kubernetes
        - init
        - {{ include "kvorum.name" . }}-bootstrap
        - --nodes={{ include "kvorum.addresses" (list . .Values.replicas) }}
        - --deadline=90s
        {{- range .Values.bootstrap.extraArgs }}
        - {{ quote . }}
        {{- end }}
      env: {{- include "kvorum.env" . | nindent 8 }}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
        limits: {memory: 256Mi}
      volumeMounts:
        - {name: certs, mountPath: /certs, readOnly: true}
  volumes:
    - name: certs
      secret: {secretName: {{ include "kvorum.nodeSecret" . }}, defaultMode: 0440}
{{- end -}}
# The job records the bootstrap here, so that nodes that have lost their volumes never get a second cluster.
apiVersion: v1
kind: ConfigMap
{{ include "kvorum.metadata" (list . "-bootstrap") }}
{{- if and .Values.bootstrap.enabled .Values.replicas }}
{{- $rule := printf `{apiGroups: [""], resources: [configmaps], resourceNames: [%s-bootstrap], verbs: [get, patch]}` (include "kvorum.name" .) }}
{{- $pod := include "kvorum.bootstrapPod" . }}
---
{{ include "kvorum.account" (list . "-bootstrap" (list $rule)) }}
---
# The pod of a job can't be changed, so the name of the job depends on it.
apiVersion: batch/v1
kind: Job
{{ include "kvorum.metadata" (list . (print "-bootstrap-" (sha256sum $pod | trunc 8))) }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
