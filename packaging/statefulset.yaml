# A three-member cluster for Kubernetes. To start or scale it, see docs/CLUSTERS.md. Build the image from the `nonroot`
# target of packaging/Containerfile. This manifest does not enable TLS, so add the TLS flags before anyone else can
# reach the pods.
#
# Create the following Secret first. It lets a pod with an empty or damaged volume rejoin the cluster automatically, and
# prevents anyone else from joining that way.
#
#   kubectl create secret generic etched-join --from-literal=ETCHED_FEATURE_GATES=AutoJoin=true \
#     --from-literal=ETCHED_JOIN_SECRET="$(head -c 24 /dev/urandom | base64)"
apiVersion: v1
kind: Service
metadata:
  name: etched
  labels: {app: etched}
spec:
  # Publish a DNS name for each member even before it is ready, because members must find each other before they can
  # serve.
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
  # Without this policy, pods that are not ready can block a node drain.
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
  # Start all pods at once, because the first member cannot become ready until a second one is running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: etched}
  template:
    metadata:
      labels: {app: etched}
    spec:
      # Otherwise every Service whose name starts with "etcd" injects environment variables that the server reads as
      # settings.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        # Otherwise Kubernetes gives the group access to the member's private files at every start.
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
          image: example.com/etched:0.1.4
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
          # /livez succeeds while a member waits for quorum or a repair, however long that takes, because the member has
          # not failed.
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
