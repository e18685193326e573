{{- $settings := .Values.tls.certManager }}
{{- if $settings.enabled }}
{{- $name := include "kvorum.name" . }}
{{- $issuer := $settings.issuerRef | default (dict "name" (print $name "-ca")) | toJson }}
{{- if not $settings.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "kvorum.metadata" (list . "-self-signed") }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "kvorum.metadata" (list . "-ca") }}
spec:
  secretName: {{ $name }}-ca
  commonName: {{ $name }}-ca
  isCA: true
  duration: 87600h
  # With a new key, old and renewed certificates would not trust each other.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "kvorum.metadata" (list . "-ca") }}
spec:
  ca: {secretName: {{ $name }}-ca}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "kvorum.metadata" (list . "-node") }}
spec:
  secretName: {{ include "kvorum.nodeSecret" . }}
  commonName: node
  dnsNames:
    {{- range list (print "*." $name) $name (print $name "-client") }}
    - "{{ . }}.{{ $.Release.Namespace }}.svc"
    - "{{ . }}.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}"
    {{- end }}
    {{- range concat (list $name (print $name "-client") "localhost") $settings.extraDnsNames }}
    - {{ quote . }}
    {{- end }}
  ipAddresses: [127.0.0.1, "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {{ $issuer }}
{{- range concat $settings.users (ternary (list "prometheus") list .Values.monitoring.enabled) | uniq }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "kvorum.metadata" (list $ (print "-user-" .)) }}
spec:
  secretName: {{ $name }}-user-{{ . }}
  commonName: {{ quote . }}
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {{ $issuer }}
{{- end }}
{{- end }}
