{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- if not (or (regexMatch "^(s3|gs|az)://" $backup.location) (and $backup.claimName (regexMatch "^/backups(/|$)" $backup.location))) }}
{{- fail (printf "backup.location is %q: give a URL with s3://, gs:// or az://, or backup.claimName and a directory in /backups" $backup.location) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
{{ include "kvorum.metadata" (list . "-backup") }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "kvorum.labels" . | nindent 6 }}
      app.kubernetes.io/component: backup
  template:
    {{- include "kvorum.pod" (list . "backup") | nindent 4 }}
      automountServiceAccountToken: false
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      {{- with $backup.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: backup
          {{- include "kvorum.container" . | nindent 10 }}
          args:
            - backup
            - schedule
            - --every={{ $backup.every }}
            - --full-every={{ $backup.fullEvery }}
            {{- with $backup.keep }}
            - --keep={{ . }}
            {{- end }}
            {{- range $backup.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- include "kvorum.env" . | nindent 12 }}
            - {name: KVORUM_BACKUP_LOCATION, value: {{ quote $backup.location }}}
            {{- if $backup.keySecretName }}
            - {name: KVORUM_BACKUP_KEY_FILE, value: /key/backup.key}
            {{- end }}
          {{- with $backup.envSecretName }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          resources: {{- toYaml $backup.resources | nindent 12 }}
          volumeMounts:
            - {name: certs, mountPath: /certs, readOnly: true}
            {{- if $backup.keySecretName }}
            - {name: key, mountPath: /key, readOnly: true}
            {{- end }}
            {{- if $backup.claimName }}
            - {name: backups, mountPath: /backups}
            {{- end }}
      volumes:
        - name: certs
          secret: {secretName: {{ $backup.tlsSecretName | default (include "kvorum.nodeSecret" .) }}, defaultMode: 0440}
        {{- with $backup.keySecretName }}
        - name: key
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- with $backup.claimName }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ . }}}
        {{- end }}
{{- end }}
