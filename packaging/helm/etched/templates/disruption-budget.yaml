{{- if .Values.pdb.create }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "etched.fullname" . }}
  {{- include "etched.metadata" (dict "root" .) | nindent 2 }}
spec:
  maxUnavailable: {{ .Values.pdb.maxUnavailable }}
  # Without this policy, pods that are not ready can block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "etched.selector" . | nindent 6 }}
{{- end }}
