{{- with include "etched.bitnamiKey" . }}
# Reusing Bitnami's signing key keeps client tokens valid on all members.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "etched.fullname" $ }}-jwt-token
  {{- include "etched.metadata" (dict "root" $) | nindent 2 }}
type: Opaque
data:
  jwt-token.pem: {{ quote . }}
{{- end }}
