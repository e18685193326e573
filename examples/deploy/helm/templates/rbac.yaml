{{- $name := include "kvorum.name" . }}
{{- $rule := printf "{apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [%s], verbs: [get]}" $name }}
{{- include "kvorum.account" (list . "" $rule) }}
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
