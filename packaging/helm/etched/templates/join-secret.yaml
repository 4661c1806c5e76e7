{{- if eq (include "etched.joinSource" .) "chart" }}
{{- $name := include "etched.joinSecret" . }}
{{- $secret := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "join-secret" "" | b64dec }}
{{- /*
`helm template` cannot look up the Secret. A value derived from the password with scrypt is the same at every render.
*/}}
{{- if and (not $secret) .Values.auth.rbac.rootPassword }}
{{- $secret = derivePassword 1 "maximum" .Values.auth.rbac.rootPassword .Release.Namespace $name | sha256sum }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "etched.metadata" (dict "root" .) | nindent 2 }}
stringData:
  join-secret: {{ $secret | default (randAlphaNum 32) | quote }}
{{- end }}
