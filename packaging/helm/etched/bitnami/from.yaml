# Values for running this chart on volumes from Bitnami's chart. See README.md in this directory for the steps.

fromBitnami: true
holdClusterVersion: true
# A pod that finds no data must not bootstrap an empty cluster.
initialClusterState: existing
# Bitnami's chart keeps all history by default.
autoCompactionRetention: "0"
# Bitnami's members use no peer TLS by default.
auth: {peer: {secureTransport: false}}
# Only this user can read the files.
podSecurityContext: {runAsUser: 1001, runAsGroup: 1001, fsGroup: 1001}
# Bitnami's pods may share a node, and their volumes may be bound to it.
topologySpread: {kubernetes.io/hostname: ScheduleAnyway}
# After a rollback, Bitnami's StatefulSet and Services also select pods by this label.
podLabels: {app.kubernetes.io/component: etcd}
