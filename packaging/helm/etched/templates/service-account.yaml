{{- with .Values.serviceAccount }}
{{- if .create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "etched.serviceAccount" $ | quote }}
  {{- include "etched.metadata" (dict "root" $ "annotations" .annotations) | nindent 2 }}
{{- end }}
{{- end }}
