{{/* The name of all objects. 52 characters leave room for what Kubernetes appends to the names of pods. */}}
{{- define "etched.fullname" -}}
{{- $name := .Values.nameOverride | default .Chart.Name -}}
{{- $full := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) -}}
{{- .Values.fullnameOverride | default $full | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "etched.selector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{/* The pod of the backup. The services of the store must not choose it. */}}
{{- define "etched.backupSelector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name }}-backup
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "etched.labels" -}}
{{ include "etched.selector" . }}
{{ include "etched.origin" . }}
{{- end -}}

{{/* The command that deletes the volumes of the store by their labels must not find the volume of the backup. */}}
{{- define "etched.backupLabels" -}}
{{ include "etched.backupSelector" . }}
{{ include "etched.origin" . }}
{{- end -}}

{{- define "etched.origin" -}}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- end -}}

{{/* The domain of the members' own names. */}}
{{- define "etched.domain" -}}
{{ include "etched.fullname" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "etched.image" -}}
{{- $missing := "image.repository: give the name of your image of etched. docs/KUBERNETES.md says how to build it." -}}
{{- $repository := required $missing .Values.image.repository -}}
{{- with .Values.image.registry }}{{ . }}/{{ end -}}
{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end -}}

{{/* The secret with the password of root. */}}
{{- define "etched.passwordSecret" -}}
{{ .Values.auth.rbac.existingSecret | default (include "etched.fullname" .) }}
{{- end -}}

{{- define "etched.passwordKey" -}}
{{ empty .Values.auth.rbac.existingSecret | ternary "etcd-root-password" .Values.auth.rbac.existingSecretPasswordKey }}
{{- end -}}

{{/* The secret with the certificate for one side: a list of the root context and "client" or "peer". */}}
{{- define "etched.certificateSecret" -}}
{{- $root := index . 0 -}}
{{- $side := index . 1 -}}
{{ (index $root.Values.auth $side).existingSecret | default (printf "%s-%s-tls" (include "etched.fullname" $root) $side) }}
{{- end -}}

{{/* The variables of the server, without `extraEnvVars`. */}}
{{- define "etched.environment" -}}
{{- $full := include "etched.fullname" . -}}
{{- $domain := include "etched.domain" . -}}
{{- $client := .Values.auth.client.secureTransport | ternary "https" "http" -}}
{{- $peer := .Values.auth.peer.secureTransport | ternary "https" "http" -}}
- name: ETCD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: ETCD_DATA_DIR
  value: /var/lib/etcd/data
- name: ETCD_LISTEN_CLIENT_URLS
  value: {{ $client }}://0.0.0.0:2379
- name: ETCD_ADVERTISE_CLIENT_URLS
  value: {{ $client }}://$(ETCD_NAME).{{ $domain }}:2379
- name: ETCD_LISTEN_PEER_URLS
  value: {{ $peer }}://0.0.0.0:2380
- name: ETCD_INITIAL_ADVERTISE_PEER_URLS
  value: {{ $peer }}://$(ETCD_NAME).{{ $domain }}:2380
- name: ETCD_LISTEN_METRICS_URLS
  value: http://0.0.0.0:2381
{{- range list "ETCD_INITIAL_CLUSTER" "ETCD_INITIAL_CLUSTER_STATE" }}
- name: {{ . }}
  valueFrom: {configMapKeyRef: {name: {{ include "etched.record" $ }}, key: {{ . }}}}
{{- end }}
- name: ETCD_INITIAL_CLUSTER_TOKEN
  value: {{ .Release.Namespace }}/{{ $full }}
- name: ETCD_AUTO_COMPACTION_MODE
  value: {{ .Values.autoCompactionMode }}
- name: ETCD_AUTO_COMPACTION_RETENTION
  {{- /* Helm would write a large number from a file with an exponent. */}}
  value: {{ kindIs "string" .Values.autoCompactionRetention | ternary .Values.autoCompactionRetention (int64 .Values.autoCompactionRetention) | quote }}
{{- if .Values.auth.client.secureTransport }}
- name: ETCD_CERT_FILE
  value: /etc/etcd/client/tls.crt
- name: ETCD_KEY_FILE
  value: /etc/etcd/client/tls.key
{{- if .Values.auth.client.enableAuthentication }}
- name: ETCD_CLIENT_CERT_AUTH
  value: "true"
- name: ETCD_TRUSTED_CA_FILE
  value: /etc/etcd/client/ca.crt
{{- end }}
{{- end }}
{{- if .Values.auth.peer.secureTransport }}
- name: ETCD_PEER_CERT_FILE
  value: /etc/etcd/peer/tls.crt
- name: ETCD_PEER_KEY_FILE
  value: /etc/etcd/peer/tls.key
- name: ETCD_PEER_CLIENT_CERT_AUTH
  value: "true"
- name: ETCD_PEER_TRUSTED_CA_FILE
  value: /etc/etcd/peer/ca.crt
{{- end }}
{{- if .Values.auth.rbac.create }}
- name: ETCD_ROOT_PASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ include "etched.passwordSecret" . }}
      key: {{ include "etched.passwordKey" . }}
{{- end }}
{{- end -}}
