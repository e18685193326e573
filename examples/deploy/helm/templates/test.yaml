{{- $test := .Values.test }}
# `helm test` runs this pod. It writes only under one prefix, deletes these keys at the end, and injects no faults.
apiVersion: v1
kind: Pod
{{- $pod := include "kvorum.pod" (list . "test") | fromYaml }}
{{- $annotations := merge (dict "helm.sh/hook" "test") ($pod.metadata.annotations | default dict) }}
metadata:
  name: {{ include "kvorum.name" . }}-test
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $pod.metadata.labels | nindent 4 }}
  annotations: {{- toYaml $annotations | nindent 4 }}
spec:
  {{- toYaml $pod.spec | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
    - name: test
      {{- include "kvorum.container" . | nindent 6 }}
      command: [/usr/bin/kvorum-jepsen]
      args:
        - --endpoints={{ include "kvorum.addresses" (list . .Values.replicas) }}
        - --seconds={{ $test.seconds }}
        {{- range $test.extraArgs }}
        - {{ quote . }}
        {{- end }}
      env: {{- include "kvorum.env" . | nindent 8 }}
      workingDir: /results
      resources: {{- toYaml $test.resources | nindent 8 }}
      volumeMounts:
        - {name: certs, mountPath: /certs, readOnly: true}
        - {name: results, mountPath: /results}
  volumes:
    - name: certs
      secret: {secretName: {{ $test.tlsSecretName | default (include "kvorum.nodeSecret" .) }}, defaultMode: 0440}
    - name: results
      {{- if $test.claimName }}
      persistentVolumeClaim: {claimName: {{ $test.claimName }}}
      {{- else }}
      emptyDir: {}
      {{- end }}
