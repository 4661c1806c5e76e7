# Values of the chart etched. README.md describes the cluster that they make. Where Bitnami's chart for etcd has a value
# for the same thing, it has the same name here.

# The name in front of all objects is RELEASE-etcd, or RELEASE alone if that contains "etcd". Charts of other programs
# expect these names. You cannot change the name later.
nameOverride: etcd
# Replaces the whole name.
fullnameOverride: ""
# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local
# Labels and annotations for all objects and pods. The volume claims that the StatefulSet makes do not get them.
commonLabels: {}
commonAnnotations: {}

image:
  # The registry, if it is not part of `repository`.
  registry: ""
  # The image of etched. You have to set this value: docs/KUBERNETES.md says how to build the image.
  repository: ""
  # By default, the version of the chart. A running store whose tag is a version of etcd keeps that tag, with a warning.
  tag: ""
  # Replaces the tag: `sha256:...`.
  digest: ""
  # When Kubernetes asks the registry for the image.
  pullPolicy: IfNotPresent
  # Names of secrets with a login for the registry.
  pullSecrets: []

# Members of the cluster: 1, 3 or 5. A higher number is enough to grow. Before you lower it, read "Scale" in README.md.
replicaCount: 3
# A pod with an empty or damaged volume joins the cluster by itself, and replaces the member that it was. It needs the secret
# of `auth.join` for that. A new cluster forms only when all its pods run.
autoJoin: true
# Whether pods with empty volumes may make a cluster (`new`), or only join one (`existing`). By default, the first
# `helm upgrade` after a member was ready changes `new` to `existing`. A change restarts no member.
#
# `helm template` and Argo CD do not ask Kubernetes. With them and `autoJoin: false`, set `existing` yourself as soon as the
# members are ready.
initialClusterState: ""
# The number of one revision of the release that `helm upgrade` may make although a member is not ready. Helm names the
# number when it refuses. "A member does not start" in README.md says when you need this.
upgradeUnready: 0
# Allows a start on the volumes of Bitnami's chart, and checks that the values fit them. bitnami/README.md has the steps.
fromBitnami: false
# Keeps the cluster version of the etcd that has written the volumes, so that this etcd can come back pod by pod.
holdClusterVersion: false

auth:
  join:
    # The name of your own secret with the key `join-secret`. Only pods that have it can join by themselves. By default, the
    # chart makes one that stays the same. For `helm template` and Argo CD, read "Who can join" in README.md.
    existingSecret: ""
  rbac:
    # Creates the user root, and enables authentication before the first client is served.
    create: true
    # The password of root. By default, a random one that stays the same. To change it later, first run
    # `etcdctl user passwd root`.
    rootPassword: ""
    # The name of your own secret with the password. Then `rootPassword` has no effect.
    existingSecret: ""
    # The key of the password in that secret.
    existingSecretPasswordKey: etcd-root-password
  client:
    # TLS for clients.
    secureTransport: false
    # Refuses clients without a certificate of the authority in `ca.crt`. This value and the next two need
    # `secureTransport`.
    enableAuthentication: false
    # The name of your own secret with tls.crt, tls.key and ca.crt. By default, cert-manager makes the certificate.
    existingSecret: ""
    # The issuer of cert-manager that signs, as `{name: ..., kind: ClusterIssuer}`. By default, the chart makes an
    # authority.
    issuerRef: {}
  peer:
    # TLS between the members. Only members with a certificate of the authority in `ca.crt` can connect. You cannot
    # change this value later.
    secureTransport: false
    # Each member makes its own certificate. This encrypts the connections, but does not check who connects.
    useAutoTLS: false
    # The same as for clients.
    existingSecret: ""
    # The same as for clients.
    issuerRef: {}

# The unit of the next value: time with `periodic`, revisions with `revision`.
autoCompactionMode: periodic
# How much history the store keeps. With "0", the store grows until a client compacts it.
autoCompactionRetention: 8h

# More variables for the server, as in a pod: `{name: ETCD_QUOTA_BACKEND_BYTES, value: "4294967296"}`. They replace
# variables of the chart with the same name.
extraEnvVars: []
# More flags for the server. A setting cannot have a flag and a variable.
extraArgs: []
# More volumes for the pods of the members, and where the server has them; as `volumes` and `volumeMounts` in a pod.
extraVolumes: []
extraVolumeMounts: []
# Containers that run before the server, and together with it. The volume of the member has the name `data`.
initContainers: []
sidecars: []

serviceAccount:
  # Creates a service account for all pods of the chart.
  create: false
  # By default, the name of the other objects with `create`, and otherwise the default account of the namespace.
  name: ""
  # Annotations of the account that the chart creates.
  annotations: {}
  # Gives the pods a token for the apiserver. etched needs none.
  automountServiceAccountToken: false

persistence:
  # Without a volume, the data is lost when the pod is deleted, for example by `helm upgrade`. Only one member can run
  # without a volume.
  enabled: true
  # By default, the default class of the Kubernetes cluster. Kubernetes refuses later changes of this value and the next
  # one.
  storageClass: ""
  # At least 2.2 times the quota of the store, which is 2 GiB by default, and 500 MB. Twice as much if most values are
  # encrypted or compressed and have 1 to 7 KB.
  size: 8Gi

service:
  # The type of the service for clients.
  type: ClusterIP
  # The port for clients at the name of the service. At the names of the members, the port is always 2379.
  port: 2379
  # Annotations of the service for clients.
  annotations: {}

pdb:
  # Creates a PodDisruptionBudget: Kubernetes then drains only a few nodes with members at the same time.
  create: true
  # How many members may be missing: at most 1 of three, or 2 of five.
  maxUnavailable: 1

networkPolicy:
  # Creates a NetworkPolicy: only members may connect to the port for members.
  enabled: true
  # Who may connect to the port for clients, as a list for `from`. By default, everybody.
  clients: []

backup:
  # Runs a pod that backs up the store without a pause. You can restore any moment, also single keys: docs/BACKUP.md says
  # how.
  enabled: false
  # The place of the backup: `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`. By default, a volume
  # in this Kubernetes cluster.
  place: ""
  # The name of your secret with the credentials for the object store, as variables such as AWS_ACCESS_KEY_ID.
  existingSecret: ""
  # The service account of the pod, if the object store accepts it instead of credentials. By default, that of the members.
  serviceAccountName: ""
  # Hours in which you can restore each moment.
  keepHourly: 48
  # Days of which you can restore one moment.
  keepDaily: 30
  # The volume, if there is no `place`. `helm uninstall` leaves it.
  persistence:
    storageClass: ""
    size: 8Gi
  resources:
    requests: {cpu: 50m, memory: 100Mi}
  # More flags for `etchedutl backup run`.
  extraArgs: []
  # More variables and volumes, as for the members. The Jobs of a restore get them too.
  extraEnvVars: []
  extraVolumes: []
  extraVolumeMounts: []

# Replaces all data of the store. "Restore" in README.md has the steps.
restore:
  # A new name for each restore, of up to 16 lower-case letters, digits and dashes. It is part of the name of the data
  # directory, so keep this value afterwards.
  name: ""
  # `true` stops the members, and runs a Job that restores for each of them. `false` starts them again.
  run: false
  # The file of a snapshot, below /restore. Without it, the Jobs restore a backup.
  snapshot: ""
  # The place of the backup: in an object store, or a folder below /restore. By default, the backup of this release.
  place: ""
  # What to restore of a backup: either a moment with a date and a zone, such as "2026-12-24T10:42:00Z", or a revision.
  at: ""
  revision: 0
  # The volume that the Jobs have at /restore, as in a pod but without a name: `{persistentVolumeClaim: {claimName: ...}}`.
  volume: {}
  # Containers that run first in each Job, for example to download a snapshot. `volume` has the name `source`.
  initContainers: []
  # The secret with the credentials for `place`. By default, that of the backup.
  existingSecret: ""
  # How much the revision rises. Clients that remember a revision then get an error, and not other data. With 0, the
  # store keeps its revision and its history.
  bumpRevision: 1000000000
  # More flags for `etchedutl snapshot restore` or `etchedutl backup restore`.
  extraArgs: []

metrics:
  # Adds the annotations by which a Prometheus without the operator finds the pods.
  scrapeAnnotations: true
  serviceMonitor:
    # Creates a ServiceMonitor for the operator of Prometheus, and a PodMonitor for the backup.
    enabled: false
    # The time between two requests for metrics.
    interval: 30s
    # The labels by which your Prometheus chooses its monitors.
    labels: {}
  prometheusRule:
    # Creates a PrometheusRule with the alerts of packaging/monitoring. They watch all stores, so one release is enough.
    enabled: false
    # The labels by which your Prometheus chooses its rules.
    labels: {}
  dashboard:
    # Creates a ConfigMap with the dashboard of packaging/monitoring. It shows all stores, so one release is enough.
    enabled: false
    # The labels by which your Grafana finds dashboards. This one is the default of Grafana's chart.
    labels: {grafana_dashboard: "1"}

# The probes ask the port for metrics.
#
# How long a member may need to open its data. The wait for a quorum or for a repair does not count.
startupProbe:
  periodSeconds: 5
  timeoutSeconds: 15
  failureThreshold: 180
# When a member counts as broken, so that Kubernetes restarts it. This probe begins after the start.
livenessProbe:
  periodSeconds: 5
  timeoutSeconds: 15
  failureThreshold: 8
# When a member gets no more clients from the service.
readinessProbe:
  periodSeconds: 5
  timeoutSeconds: 15
  failureThreshold: 3

# The server runs as the user of the image. On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
# The server writes only to its volume, and needs no capability.
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# "Sizing" in docs/OPERATIONS.md says what a member needs.
resources:
  requests: {cpu: 100m, memory: 256Mi}

# How the members are spread. Each key is a label of nodes. With `DoNotSchedule`, a pod waits until it has a good place.
# Nodes with a taint that the pods do not tolerate do not count. So with fewer nodes than members, members share a node.
topologySpread:
  kubernetes.io/hostname: DoNotSchedule
  topology.kubernetes.io/zone: ScheduleAnyway

# These values have the same meaning as in a pod.
affinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# More annotations and labels for the pods.
podAnnotations: {}
podLabels: {}
