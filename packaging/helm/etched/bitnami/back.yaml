# Values for running Bitnami's chart on volumes that hold etched data. See README.md in this directory for the steps.

removeMemberOnContainerTermination: false
# Disaster recovery would replace the data with an old snapshot whenever no quorum is reachable.
disasterRecovery: {enabled: false}
initContainers:
  - name: back-to-etcd
    # Set your etched image here, and set --to to the etcd release in Bitnami's image.
    image: example.com/etched
    command: [etchedutl, migrate, --to=etcd-3.5, --in-place, --data-dir=/bitnami/etcd/data]
    securityContext:
      runAsUser: 1001
      runAsGroup: 1001
      runAsNonRoot: true
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
      seccompProfile: {type: RuntimeDefault}
    volumeMounts: [{name: data, mountPath: /bitnami/etcd}]
