{{- $name := include "kvorum.name" . }}
{{- $rule := printf "{apiGroups: [apps], resources: [statefulsets, statefulsets/scale], resourceNames: [%s], verbs: [get]}" $name }}
{{- $namespace := printf `{apiGroups: [""], resources: [namespaces], resourceNames: [%q], verbs: [get]}` .Release.Namespace }}
{{- $rules := list $rule $namespace }}
{{- /* An empty list of names would stand for all claims. */}}
{{- if and .Values.storage.enlargeTo .Values.replicas }}
{{- $claims := list }}
{{- range until (int .Values.replicas) }}{{ $claims = append $claims (printf "data-%s-%d" $name .) }}{{ end }}
{{- $rules = append $rules (printf `{apiGroups: [""], resources: [persistentvolumeclaims], resourceNames: %s, verbs: [patch]}` (toJson $claims)) }}
{{- end }}
{{- include "kvorum.account" (list . "" $rules) }}
{{- if .Values.zones.enabled }}
{{- $role := printf "%s:%s:zones" .Release.Namespace $name | quote }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{- include "kvorum.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
{{- end }}
