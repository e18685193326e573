{{- $listen := .Values.listenAddress -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "kvorum.metadata" (list . "") }}
spec:
  # A shard with three replicas survives the loss of one.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvorum.nodeLabels" . | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
{{ include "kvorum.metadata" (list . "") }}
spec:
  serviceName: {{ include "kvorum.name" . }}
  replicas: {{ .Values.replicas }}
  # No node becomes ready without a majority, so they must start together.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels: {{- include "kvorum.nodeLabels" . | nindent 6 }}
  template:
    {{- include "kvorum.pod" (list . "node") | nindent 4 }}
      serviceAccountName: {{ include "kvorum.name" . }}
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      {{- with include "kvorum.affinity" . }}
      affinity: {{- nindent 8 . }}
      {{- end }}
      {{- if .Values.zones.enabled }}
      topologySpreadConstraints:
        - topologyKey: {{ .Values.zones.label }}
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.zones.required }}
          labelSelector:
            matchLabels: {{- include "kvorum.nodeLabels" . | nindent 14 }}
      {{- end }}
      {{- if or .Values.zones.enabled .Values.storage.enlargeTo }}
      initContainers:
      {{- end }}
      {{- if .Values.storage.enlargeTo }}
        - name: enlarge
          {{- include "kvorum.container" . | nindent 10 }}
          args: [kubernetes, enlarge, data-$(POD_NAME), --size={{ .Values.storage.enlargeTo }}]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          resources: {{- toYaml .Values.resources | nindent 12 }}
      {{- end }}
      {{- if .Values.zones.enabled }}
        - name: zone
          {{- include "kvorum.container" . | nindent 10 }}
          args: [kubernetes, zone, $(NODE_NAME), --label={{ .Values.zones.label }}, --file=/config/zone.toml]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /config}
      {{- end }}
      containers:
        - name: kvorum
          {{- include "kvorum.container" . | nindent 10 }}
          args:
            - serve
            - --data=/var/lib/kvorum
            - --join=$(KVORUM_ENDPOINTS),{{ include "kvorum.domain" . }}:7400
            - --rejoin
            - --listen={{ $listen }}:7400
            - --http={{ $listen }}:7480
            - --probes={{ $listen }}:7481
            {{- range $api, $settings := pick .Values "etcd" "temporal" }}
            {{- if $settings.enabled }}
            - --{{ $api }}={{ $listen }}:{{ $settings.port }}
            {{- end }}
            {{- end }}
            {{- if .Values.zones.enabled }}
            - --config=/config/zone.toml
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: KVORUM_ADVERTISE, value: "$(POD_NAME).{{ include "kvorum.domain" . }}:7400"}
            - {name: KVORUM_LOG_FORMAT, value: json}
            # The preStop hook creates this file, so that the node doesn't undo its removal.
            - {name: KVORUM_REJOIN_UNLESS, value: /config/leaving}
            {{- include "kvorum.env" . | nindent 12 }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            {{- range $name, $port := include "kvorum.ports" . | fromYaml }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
            - {name: probes, containerPort: 7481}
          livenessProbe:
            httpGet: {path: /livez, port: probes}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          readinessProbe:
            httpGet: {path: "/readyz?exclude=disk_full", port: probes}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec:
                command: [kvorum, kubernetes, leave]
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            - {name: certs, mountPath: /certs, readOnly: true}
            - {name: config, mountPath: /config}
      volumes:
        - name: certs
          secret: {secretName: {{ include "kvorum.nodeSecret" . }}, defaultMode: 0440}
        - name: config
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
