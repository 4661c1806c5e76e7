{{- with include "etched.bitnamiKey" . }}
# With Bitnami's key, the tokens of clients stay valid at all members.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "etched.fullname" $ }}-jwt-token
  {{- include "etched.metadata" (dict "root" $) | nindent 2 }}
type: Opaque
data:
  jwt-token.pem: {{ quote . }}
{{- end }}
