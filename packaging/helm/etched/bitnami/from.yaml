# Values for this chart on the volumes of Bitnami's chart. README.md in this folder has the steps.

fromBitnami: true
holdClusterVersion: true
# A pod that finds no data must not make an empty store.
initialClusterState: existing
# Bitnami's chart keeps all history by default.
autoCompactionRetention: "0"
# Only this user can read the files.
podSecurityContext: {runAsUser: 1001, runAsGroup: 1001, fsGroup: 1001}
# Bitnami's pods may share a node, and their volumes may be bound to it.
topologySpread: {kubernetes.io/hostname: ScheduleAnyway}
# On the way back, Bitnami's StatefulSet and services choose the pods by this label too.
podLabels: {app.kubernetes.io/component: etcd}
