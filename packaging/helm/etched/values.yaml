# Values for the etched chart. README.md describes the resulting cluster. Values that also exist in Bitnami's etcd chart
# have the same names here.

# Object names start with RELEASE-etcd, or with RELEASE alone if the release name contains "etcd". Other charts expect
# these names. The name cannot be changed after installation.
nameOverride: etcd
# Overrides the full name.
fullnameOverride: ""
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local
# Labels and annotations for all objects and pods, except the volume claims that the StatefulSet creates.
commonLabels: {}
commonAnnotations: {}

image:
  # The registry, if it is not part of `repository`.
  registry: ""
  # Required. The etched image; docs/KUBERNETES.md explains how to build it.
  repository: ""
  # Defaults to the chart's version. If a running cluster has an etcd version as its tag, the chart keeps that tag and
  # prints a warning.
  tag: ""
  # An image digest (`sha256:...`), which overrides the tag.
  digest: ""
  # The image pull policy.
  pullPolicy: IfNotPresent
  # The names of Secrets with registry credentials.
  pullSecrets: []

# The number of members: 1, 3 or 5. To scale up, just raise it. Before you scale down, read "Scale" in README.md.
replicaCount: 3
# Lets a pod with an empty or corrupt volume rejoin the cluster automatically, replacing its former member. This
# requires the Secret from `auth.join`. A new cluster forms only when all of its pods are running.
autoJoin: true
# Whether pods with empty volumes may create a cluster (`new`) or only join one (`existing`). By default, the first
# `helm upgrade` after a member has become ready switches from `new` to `existing`. Changing this value restarts no
# members.
#
# `helm template` and Argo CD do not query Kubernetes. If you use them with `autoJoin: false`, set `existing` yourself
# as soon as the members are ready.
initialClusterState: ""
# The release revision that `helm upgrade` may create even though a member is not ready. Helm prints the number when it
# refuses an upgrade. "A member does not start" in README.md explains when you need this.
upgradeUnready: 0
# Allows starting on volumes from Bitnami's chart, and checks that the values match them. See bitnami/README.md.
fromBitnami: false
# Keeps the cluster version of the etcd that wrote the volumes, so that you can roll back to it pod by pod.
holdClusterVersion: false

auth:
  join:
    # An existing Secret with the key `join-secret`. Only pods that have this secret can join automatically. By default,
    # the chart generates one and keeps it across upgrades. For `helm template` and Argo CD, read "Who can join" in
    # README.md.
    existingSecret: ""
  rbac:
    # Creates the root user, and enables authentication before the first client is served. With `false`,
    # every client has full access.
    create: true
    # The root password. By default, the chart generates one and keeps it across upgrades. To change it later, first run
    # `etcdctl user passwd root`.
    rootPassword: ""
    # An existing Secret that contains the password. If set, `rootPassword` is ignored.
    existingSecret: ""
    # The key that holds the password in that Secret.
    existingSecretPasswordKey: etcd-root-password
  client:
    # Enables TLS for clients.
    secureTransport: false
    # Requires clients to present a certificate signed by the CA in `ca.crt`. This value and the next two require
    # `secureTransport`.
    enableAuthentication: false
    # An existing Secret with tls.crt, tls.key and ca.crt. By default, cert-manager issues the certificate.
    existingSecret: ""
    # The cert-manager issuer to use, as `{name: ..., kind: ClusterIssuer}`. By default, the chart creates its own CA.
    issuerRef: {}
  peer:
    # Whether members use TLS, and accept only peers with a certificate of their CA. By default, a new cluster does, with
    # a certificate that Helm generates, and an existing cluster stays as it is. `true` uses cert-manager if it is
    # installed. TLS cannot be turned on or off after installation. See "Peers" in README.md.
    secureTransport: ""
    # Each member generates a self-signed certificate. This encrypts the connections, but does not authenticate peers.
    useAutoTLS: false
    # Like `auth.client.existingSecret`, but for the peer certificate.
    existingSecret: ""
    # Like `auth.client.issuerRef`, but for the peer certificate.
    issuerRef: {}

# Whether `autoCompactionRetention` is a time (`periodic`) or a number of revisions (`revision`).
autoCompactionMode: periodic
# How much history to keep. With "0", the database grows until a client compacts it.
autoCompactionRetention: 8h

# Additional environment variables for the server, in pod syntax: `{name: ETCD_QUOTA_BACKEND_BYTES, value:
# "4294967296"}`. They override the chart's variables of the same name.
extraEnvVars: []
# Additional flags for the server. A setting cannot be given both as a flag and as an environment variable.
extraArgs: []
# Additional volumes and mounts for the member pods, in the syntax of a pod's `volumes` and `volumeMounts`.
extraVolumes: []
extraVolumeMounts: []
# Init containers and sidecars for the member pods. The data volume is named `data`.
initContainers: []
sidecars: []

serviceAccount:
  # Creates a ServiceAccount for all pods of the chart.
  create: false
  # Defaults to the chart's full name if `create` is true, and otherwise to the namespace's default account.
  name: ""
  # Annotations for the ServiceAccount that the chart creates.
  annotations: {}
  # Mounts a Kubernetes API token in the pods. etched does not need one.
  automountServiceAccountToken: false

persistence:
  # Without a persistent volume, the data is lost whenever the pod is deleted, for example by `helm upgrade`. Only a
  # single-member cluster can run without one.
  enabled: true
  # Defaults to the cluster's default storage class. Kubernetes rejects later changes to this value and to `size`.
  storageClass: ""
  # Use at least 2.3 times the quota (2 GiB by default), plus 500 MB.
  size: 8Gi

service:
  # The type of the client Service.
  type: ClusterIP
  # The port of the client Service. The DNS names of individual members always use port 2379.
  port: 2379
  # Annotations for the client Service.
  annotations: {}

pdb:
  # Creates a PodDisruptionBudget, which limits how many members Kubernetes evicts at once when it drains nodes.
  create: true
  # How many members may be unavailable: at most 1 of 3, or 2 of 5.
  maxUnavailable: 1

networkPolicy:
  # Creates a NetworkPolicy that allows only members to connect to the peer port.
  enabled: true
  # The sources that may connect to the client port, as a NetworkPolicy `from` list. By default, all sources may.
  clients: []

backup:
  # Runs a pod that backs up the cluster continuously. You can then restore any point in time, or individual keys; see
  # docs/BACKUP.md.
  enabled: false
  # The backup location: `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`. Defaults to a volume in
  # this Kubernetes cluster.
  place: ""
  # An existing Secret with the object store's credentials, as environment variables such as AWS_ACCESS_KEY_ID.
  existingSecret: ""
  # The backup pod's ServiceAccount, for an object store that accepts it instead of credentials. Defaults to the
  # members' account.
  serviceAccountName: ""
  # The number of hours for which every point in time can be restored.
  keepHourly: 48
  # The number of days for which one restore point per day is kept.
  keepDaily: 30
  # The volume to use if `place` is empty. `helm uninstall` does not delete it.
  persistence:
    storageClass: ""
    size: 8Gi
  resources:
    requests: {cpu: 50m, memory: 100Mi}
  # Additional flags for `etchedutl backup run`.
  extraArgs: []
  # Additional environment variables and volumes, as for the members. They also apply to the restore Jobs.
  extraEnvVars: []
  extraVolumes: []
  extraVolumeMounts: []

# A restore replaces all data in the cluster. Follow the steps under "Restore" in README.md.
restore:
  # A unique name for each restore, of up to 16 lowercase letters, digits and dashes. It becomes part of the data
  # directory's name, so keep the value after the restore.
  name: ""
  # `true` stops the members and runs a restore Job for each of them. `false` starts the members again.
  run: false
  # The path of a snapshot file under /restore. If it is empty, the Jobs restore from a backup.
  snapshot: ""
  # The backup location: an object store URL, or a directory under /restore. Defaults to this release's backup.
  place: ""
  # The point to restore from a backup: either a time with a date and time zone, such as "2026-12-24T10:42:00Z", or a
  # revision.
  at: ""
  revision: 0
  # The volume to mount at /restore in the Jobs, in pod syntax but without a name: `{persistentVolumeClaim: {claimName:
  # ...}}`.
  volume: {}
  # Init containers for each Job, for example to download a snapshot. They can mount `volume` under the name `source`.
  initContainers: []
  # An existing Secret with the credentials for `place`. Defaults to `backup.existingSecret`.
  existingSecret: ""
  # The amount to add to the restored revision. Clients that remember an earlier revision then get an error instead of
  # different data. With 0, the restore keeps the revision and the history.
  bumpRevision: 1000000000
  # Additional flags for `etchedutl snapshot restore` or `etchedutl backup restore`.
  extraArgs: []

metrics:
  # Adds the annotations that let Prometheus discover the pods without the Prometheus Operator.
  scrapeAnnotations: true
  serviceMonitor:
    # Creates a ServiceMonitor for the Prometheus Operator, and a PodMonitor for the backup.
    enabled: false
    # The scrape interval.
    interval: 30s
    # The labels that your Prometheus uses to select monitors.
    labels: {}
  prometheusRule:
    # Creates a PrometheusRule with the alerts from packaging/monitoring. They cover all clusters, so enable this in
    # only one release.
    enabled: false
    # The labels that your Prometheus uses to select rules.
    labels: {}
  dashboard:
    # Creates a ConfigMap with the dashboard from packaging/monitoring. It covers all clusters, so enable this in only
    # one release.
    enabled: false
    # The labels that your Grafana uses to discover dashboards. The default matches Grafana's chart.
    labels: {grafana_dashboard: "1"}

# All probes use the metrics port.
#
# The startup probe limits how long a member may take to open its data. Waiting for a quorum or a repair does not count.
startupProbe:
  periodSeconds: 5
  timeoutSeconds: 15
  failureThreshold: 180
# Kubernetes restarts a member that fails this probe. The probe begins once the startup probe has succeeded.
livenessProbe:
  periodSeconds: 5
  timeoutSeconds: 15
  failureThreshold: 8
# The Service sends no new clients to a member that fails this probe.
readinessProbe:
  periodSeconds: 5
  timeoutSeconds: 15
  failureThreshold: 3

# The server runs as the image's nonroot user. On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
# The server writes only to its volume, and needs no capabilities.
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# See "Sizing" in docs/OPERATIONS.md for the resources that a member needs.
resources:
  requests: {cpu: 100m, memory: 256Mi}

# How members are spread across nodes. Each key is a node label. With `DoNotSchedule`, a pod stays pending until it can
# be placed evenly. Nodes with taints that the pods do not tolerate are ignored. If there are fewer nodes than members,
# some members share a node.
topologySpread:
  kubernetes.io/hostname: DoNotSchedule
  topology.kubernetes.io/zone: ScheduleAnyway

# These values have the same meaning as in a pod spec.
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Additional annotations and labels for the pods.
podAnnotations: {}
podLabels: {}
