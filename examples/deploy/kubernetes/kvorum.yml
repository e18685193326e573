# Three nodes with TLS, in the namespace kvorum. ../README.md shows how to create the secret and the cluster.
apiVersion: v1
kind: Service
metadata:
  name: kvorum
  namespace: kvorum
spec:
  # Clients connect to each node directly, so the service only provides DNS names.
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: kvorum}
  ports:
    - {name: grpc, port: 7400}
    - {name: https, port: 7480}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvorum
  namespace: kvorum
spec:
  # A shard with three replicas survives the loss of one.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvorum
  namespace: kvorum
spec:
  serviceName: kvorum
  replicas: 3
  # No node becomes ready without a majority, so they must start together.
  podManagementPolicy: Parallel
  # In a rolling update, give each node time to catch up before the next one stops.
  minReadySeconds: 30
  selector:
    matchLabels: {app.kubernetes.io/name: kvorum}
  template:
    metadata:
      labels: {app.kubernetes.io/name: kvorum}
    spec:
      automountServiceAccountToken: false
      # Kubernetes would otherwise set environment variables that begin with KVORUM_.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: kvorum}
      containers:
        - name: kvorum
          # Build this image with ../docker/Dockerfile, and push it to your registry.
          image: registry.example/kvorum:0.1.0
          args:
            - serve
            - --advertise=$(POD_NAME).kvorum.kvorum.svc:7400
            - --join=kvorum-0.kvorum.kvorum.svc:7400,kvorum-1.kvorum.kvorum.svc:7400,kvorum-2.kvorum.kvorum.svc:7400
            - --probes=0.0.0.0:7481
            - --tls-ca=/certs/ca.crt
            - --tls-cert=/certs/node.crt
            - --tls-key=/certs/node.key
            - --log-format=json
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: https, containerPort: 7480}
            - {name: probes, containerPort: 7481}
          livenessProbe:
            httpGet: {path: /livez, port: probes}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: "/readyz?exclude=disk_full", port: probes}
            periodSeconds: 5
          resources:
            requests: {cpu: "2", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvorum}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: kvorum-node, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
