{{/* The prefix of all names. Its limit leaves room for the suffixes of the chart and of Kubernetes. */}}
{{- define "kvorum.name" -}}
{{- $name := ternary .Release.Name (print .Release.Name "-kvorum") (contains "kvorum" .Release.Name) -}}
{{- if gt (len $name) 40 }}{{ fail (printf "the name %s has more than 40 characters: use a shorter release name" $name) }}{{ end -}}
{{ $name }}
{{- end }}

{{- define "kvorum.labels" -}}
app.kubernetes.io/name: kvorum
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "kvorum.nodeLabels" -}}
{{ include "kvorum.labels" . }}
app.kubernetes.io/component: node
{{- end }}

{{/* Takes the context and the suffix of the name. */}}
{{- define "kvorum.metadata" -}}
metadata:
  name: {{ include "kvorum.name" (first .) }}{{ last . }}
  namespace: {{ (first .).Release.Namespace | quote }}
  labels:
    {{- include "kvorum.labels" (first .) | nindent 4 }}
{{- end }}

{{- define "kvorum.domain" -}}
{{ include "kvorum.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* Takes the context and a number, and returns the addresses of that many pods. */}}
{{- define "kvorum.addresses" -}}
{{- range until (int (last .)) -}}
{{ if . }},{{ end }}{{ include "kvorum.name" (first $) }}-{{ . }}.{{ include "kvorum.domain" (first $) }}:7400
{{- end }}
{{- end }}

{{- define "kvorum.nodeSecret" -}}
{{ .Values.tls.secretName | default (print (include "kvorum.name" .) "-node") }}
{{- end }}

{{/* The ports for clients, by name. */}}
{{- define "kvorum.ports" -}}
grpc: 7400
https: 7480
{{ if .Values.etcd.enabled }}etcd: {{ .Values.etcd.port }}{{ end }}
{{ if .Values.temporal.enabled }}temporal: {{ .Values.temporal.port }}{{ end }}
{{- end }}

{{/* Takes the context and the name of a component, and begins the template of its pods. */}}
{{- define "kvorum.pod" -}}
{{- $values := (first .).Values -}}
metadata:
  labels:
    {{- include "kvorum.labels" (first .) | nindent 4 }}
    app.kubernetes.io/component: {{ last . }}
    {{- range $label, $value := $values.podLabels }}
    {{- if hasKey (include "kvorum.nodeLabels" (first $) | fromYaml) $label }}
    {{- fail (printf "podLabels contains %s, by which the chart selects its pods: remove this label" $label) }}
    {{- end }}
    {{ quote $label }}: {{ quote $value }}
    {{- end }}
  {{- with $values.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  # Kubernetes would otherwise set environment variables that begin with KVORUM_.
  enableServiceLinks: false
  securityContext: {{- toYaml $values.podSecurityContext | nindent 4 }}
  {{- with $values.image.pullSecrets }}
  imagePullSecrets: {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- range $key, $value := pick $values "nodeSelector" "tolerations" "priorityClassName" }}
  {{- if $value }}{{ dict $key $value | toYaml | nindent 2 }}{{ end }}
  {{- end }}
{{- end }}

{{/* The affinity of the nodes' pods. */}}
{{- define "kvorum.affinity" -}}
{{- $affinity := deepCopy .Values.affinity }}
{{- if .Values.onePodPerMachine }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $selector := dict "matchLabels" (include "kvorum.nodeLabels" . | fromYaml) }}
{{- $rule := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
{{- $rules := append (dig "podAntiAffinity" $required list $affinity) $rule }}
{{- $affinity = mergeOverwrite $affinity (dict "podAntiAffinity" (dict $required $rules)) }}
{{- end }}
{{- with $affinity }}{{ toYaml . }}{{ end }}
{{- end }}

{{- define "kvorum.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ with .Values.image.digest }}@{{ . }}{{ end }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The endpoints don't depend on the number of pods, so that scaling restarts none of them. */}}
{{- define "kvorum.env" -}}
- {name: KVORUM_ENDPOINTS, value: {{ include "kvorum.addresses" (list . 3) | quote }}}
- {name: KVORUM_TLS_CA, value: /certs/ca.crt}
- {name: KVORUM_TLS_CERT, value: /certs/tls.crt}
- {name: KVORUM_TLS_KEY, value: /certs/tls.key}
{{- end }}

{{/* Takes the context, the suffix of a name, and a list of rules. Returns a service account with only these rules. */}}
{{- define "kvorum.account" -}}
{{- $name := print (include "kvorum.name" (first .)) (index . 1) -}}
apiVersion: v1
kind: ServiceAccount
{{ include "kvorum.metadata" (initial .) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "kvorum.metadata" (initial .) }}
rules:
  {{- range last . }}
  - {{ . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "kvorum.metadata" (initial .) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ (first .).Release.Namespace | quote }}}
{{- end }}
