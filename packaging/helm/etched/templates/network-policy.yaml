{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "etched.fullname" . }}
  {{- include "etched.metadata" (dict "root" .) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "etched.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: peer}]
      from:
        - podSelector:
            matchLabels: {{- include "etched.selector" . | nindent 14 }}
    - ports: [{port: client}]
      {{- with .Values.networkPolicy.clients }}
      from:
        {{- toYaml . | nindent 8 }}
        {{- if $.Values.backup.enabled }}
        - podSelector:
            matchLabels: {{- include "etched.backupSelector" $ | nindent 14 }}
        {{- end }}
      {{- end }}
    - ports: [{port: metrics}]
{{- end }}
