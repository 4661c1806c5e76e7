{{- include "etched.checkValues" . }}
{{- include "etched.checkRestoreValues" . }}
{{- include "etched.checkRestore" . }}
{{- include "etched.checkBitnami" . }}
{{- include "etched.checkChange" . }}
{{- include "etched.checkPeers" . }}
# Bootstrap settings for members without data. Members with data ignore them, so a change does not restart any pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "etched.record" . }}
  # `helm uninstall` keeps the volumes. The next installation reads this ConfigMap to learn which members own them.
  {{- include "etched.metadata" (dict "root" . "annotations" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
data:
  ETCD_INITIAL_CLUSTER: {{ include "etched.initialCluster" . }}
  ETCD_INITIAL_CLUSTER_STATE: {{ include "etched.clusterState" . }}
  peerCertificate: {{ include "etched.peerSource" . }}
  {{- if include "etched.restoring" . }}
  restored: {{ (include "etched.found" . | fromYaml).restored | quote }}
  restoring: {{ include "etched.restoring" . | quote }}
  {{- else }}
  restored: {{ include "etched.restoreName" . | quote }}
  restoring: ""
  {{- end }}
