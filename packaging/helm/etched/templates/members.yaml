{{- include "etched.checkValues" . }}
{{- include "etched.checkRestoreValues" . }}
{{- include "etched.checkRestore" . }}
{{- include "etched.checkBitnami" . }}
{{- include "etched.checkChange" . }}
# What a member without data needs to know. Members with data ignore it, so a change restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "etched.record" . }}
  # `helm uninstall` leaves the volumes. The next installation reads here which members they belong to.
  {{- include "etched.metadata" (dict "root" . "annotations" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
data:
  ETCD_INITIAL_CLUSTER: {{ include "etched.initialCluster" . }}
  ETCD_INITIAL_CLUSTER_STATE: {{ include "etched.clusterState" . }}
  {{- if include "etched.restoring" . }}
  restored: {{ (include "etched.found" . | fromYaml).restored | quote }}
  restoring: {{ include "etched.restoring" . | quote }}
  {{- else }}
  restored: {{ include "etched.restoreName" . | quote }}
  restoring: ""
  {{- end }}
