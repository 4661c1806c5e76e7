{{- if and .Values.auth.rbac.create (not .Values.auth.rbac.existingSecret) }}
{{- $name := include "etched.fullname" . }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name | default dict }}
{{- $before := dig "data" "etcd-root-password" "" $existing | b64dec }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  # Keep the Secret after an uninstall, because the volumes are also kept and their data still uses this password.
  {{- include "etched.metadata" (dict "root" . "annotations" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
stringData:
  etcd-root-password: {{ .Values.auth.rbac.rootPassword | default $before | default (randAlphaNum 24) | quote }}
{{- end }}
