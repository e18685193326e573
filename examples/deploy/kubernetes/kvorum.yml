# Generated from ../helm by scripts/lib/generate/kubernetes-manifest. docs/guides/helm.md shows how to use it.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
spec:
  # A shard with three replicas survives the loss of one.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: kvorum
      app.kubernetes.io/instance: "kvorum"
      app.kubernetes.io/component: node
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kvorum-bootstrap
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kvorum
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
---
# The job records the bootstrap here, so that nodes that have lost their volumes never get a second cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: kvorum-bootstrap
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "kvorum:kvorum:zones"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "kvorum:kvorum:zones"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "kvorum:kvorum:zones"}
subjects:
  - {kind: ServiceAccount, name: kvorum, namespace: "kvorum"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kvorum-bootstrap
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [kvorum-bootstrap], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kvorum
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
rules:
  - {apiGroups: [apps], resources: [statefulsets, statefulsets/scale], resourceNames: [kvorum], verbs: [get]}
  - {apiGroups: [""], resources: [namespaces], resourceNames: ["kvorum"], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kvorum-bootstrap
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kvorum-bootstrap}
subjects:
  - {kind: ServiceAccount, name: kvorum-bootstrap, namespace: "kvorum"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kvorum
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kvorum}
subjects:
  - {kind: ServiceAccount, name: kvorum, namespace: "kvorum"}
---
apiVersion: v1
kind: Service
metadata:
  name: kvorum
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
spec:
  # This service only provides DNS names. Nodes need them before they are ready, and while they leave.
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
    app.kubernetes.io/component: node
  ports:
    - {name: grpc, port: 7400}
    - {name: https, port: 7480}
---
apiVersion: v1
kind: Service
metadata:
  name: kvorum-client
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
    app.kubernetes.io/component: node
  ports:
    - {name: grpc, port: 7400}
    - {name: https, port: 7480}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
spec:
  serviceName: kvorum
  replicas: 3
  # No node becomes ready without a majority, so they must start together.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: kvorum
      app.kubernetes.io/instance: "kvorum"
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvorum
        app.kubernetes.io/instance: "kvorum"
        app.kubernetes.io/component: node
    spec:
      # Kubernetes would otherwise set environment variables that begin with KVORUM_.
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: kvorum
      terminationGracePeriodSeconds: 3600
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app.kubernetes.io/component: node
                app.kubernetes.io/instance: kvorum
                app.kubernetes.io/name: kvorum
            topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: kvorum
              app.kubernetes.io/instance: "kvorum"
              app.kubernetes.io/component: node
      initContainers:
        - name: zone
          image: "registry.example/kvorum:0.1.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [kubernetes, zone, $(NODE_NAME), --label=topology.kubernetes.io/zone, --file=/config/zone.toml]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: "2"
              memory: 4Gi
          volumeMounts:
            - {name: config, mountPath: /config}
      containers:
        - name: kvorum
          image: "registry.example/kvorum:0.1.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - serve
            - --data=/var/lib/kvorum
            - --join=$(KVORUM_ENDPOINTS),kvorum.kvorum.svc:7400
            - --rejoin
            - --listen=[::]:7400
            - --http=[::]:7480
            - --probes=[::]:7481
            - --config=/config/zone.toml
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: KVORUM_ADVERTISE, value: "$(POD_NAME).kvorum.kvorum.svc:7400"}
            - {name: KVORUM_LOG_FORMAT, value: json}
            # The preStop hook creates this file, so that the node doesn't undo its removal.
            - {name: KVORUM_REJOIN_UNLESS, value: /config/leaving}
            - {name: KVORUM_ENDPOINTS, value: "kvorum-0.kvorum.kvorum.svc:7400,kvorum-1.kvorum.kvorum.svc:7400,kvorum-2.kvorum.kvorum.svc:7400"}
            - {name: KVORUM_TLS_CA, value: /certs/ca.crt}
            - {name: KVORUM_TLS_CERT, value: /certs/tls.crt}
            - {name: KVORUM_TLS_KEY, value: /certs/tls.key}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: https, containerPort: 7480}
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
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: "2"
              memory: 4Gi
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            - {name: certs, mountPath: /certs, readOnly: true}
            - {name: config, mountPath: /config}
      volumes:
        - name: certs
          secret: {secretName: kvorum-node, defaultMode: 0440}
        - name: config
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
---
# The pod of a job can't be changed, so the name of the job depends on it.
apiVersion: batch/v1
kind: Job
metadata:
  name: kvorum-bootstrap-f9da22ae
  namespace: "kvorum"
  labels:
    app.kubernetes.io/name: kvorum
    app.kubernetes.io/instance: "kvorum"
spec:
  template:
    metadata:
      labels:
        app.kubernetes.io/name: kvorum
        app.kubernetes.io/instance: "kvorum"
        app.kubernetes.io/component: bootstrap
    spec:
      # Kubernetes would otherwise set environment variables that begin with KVORUM_.
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: kvorum-bootstrap
      restartPolicy: OnFailure
      containers:
        - name: bootstrap
          image: "registry.example/kvorum:0.1.0"
          imagePullPolicy: IfNotPresent
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args:
            - kubernetes
            - init
            - kvorum-bootstrap
            - --nodes=kvorum-0.kvorum.kvorum.svc:7400,kvorum-1.kvorum.kvorum.svc:7400,kvorum-2.kvorum.kvorum.svc:7400
            - --deadline=90s
          env:
            - {name: KVORUM_ENDPOINTS, value: "kvorum-0.kvorum.kvorum.svc:7400,kvorum-1.kvorum.kvorum.svc:7400,kvorum-2.kvorum.kvorum.svc:7400"}
            - {name: KVORUM_TLS_CA, value: /certs/ca.crt}
            - {name: KVORUM_TLS_CERT, value: /certs/tls.crt}
            - {name: KVORUM_TLS_KEY, value: /certs/tls.key}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          volumeMounts:
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: kvorum-node, defaultMode: 0440}
