# Values for Bitnami's chart on volumes with data of etched. README.md in this folder has the steps.

removeMemberOnContainerTermination: false
# While no quorum answers, this feature would replace the data by an old snapshot.
disasterRecovery: {enabled: false}
initContainers:
  - name: back-to-etcd
    # Name your image of etched here, and the release of etcd in Bitnami's image after --to.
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
