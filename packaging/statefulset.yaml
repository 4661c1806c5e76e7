# A cluster of three members in Kubernetes. docs/CLUSTERS.md says how to start it, and how to change its size.
# The target `nonroot` of packaging/Containerfile builds the image. This manifest has no TLS: add the flags for it before
# other people can reach these pods.
#
# With this Secret, a pod with an empty or damaged volume joins the cluster by itself, and nobody else can. Create it first:
#
#   kubectl create secret generic etched-join --from-literal=ETCHED_FEATURE_GATES=AutoJoin=true \
#     --from-literal=ETCHED_JOIN_SECRET="$(head -c 24 /dev/urandom | base64)"
apiVersion: v1
kind: Service
metadata:
  name: etched
  labels: {app: etched}
spec:
  # Each member has a host name even while it is not ready, because the members must find each other before they serve.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: etched}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: etched
spec:
  maxUnavailable: 1
  # Otherwise pods that are not ready can block the drain of their nodes.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: etched}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: etched
spec:
  serviceName: etched
  replicas: 3
  # All pods start together: the first member is ready only when a second one runs.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: etched}
  template:
    metadata:
      labels: {app: etched}
    spec:
      # Otherwise each service called etcd... adds variables that the server takes for settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise each start opens the private files of the member to its group.
        fsGroupChangePolicy: OnRootMismatch
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: etched}
      containers:
        - name: etched
          image: example.com/etched:0.1.3
          command:
            - etched
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(POD_NAME).etched:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --initial-advertise-peer-urls=http://$(POD_NAME).etched:2380
            - --initial-cluster=etched-0=http://etched-0.etched:2380,etched-1=http://etched-1.etched:2380,etched-2=http://etched-2.etched:2380
            - --initial-cluster-token=etched
            - --listen-metrics-urls=http://0.0.0.0:2381
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          envFrom:
            - secretRef: {name: etched-join, optional: true}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A member that waits for a quorum or for a repair is not broken, however long that takes.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 180
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 8
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 3
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
