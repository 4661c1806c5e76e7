{{/*
The base name of all objects. The 52-character limit leaves room for the suffixes that Kubernetes adds to pod names.
*/}}
{{- define "etched.fullname" -}}
{{- $name := .Values.nameOverride | default .Chart.Name -}}
{{- $full := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) -}}
{{- .Values.fullnameOverride | default $full | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "etched.selector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{/*
Selector labels for the backup. They differ from the members' labels, so that the cluster's Services do not select the
backup pod, and the command that deletes the cluster's data does not delete the backup volume.
*/}}
{{- define "etched.backupSelector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name }}-backup
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{/* Selector labels for the restore pods, which the cluster's Services must not select either. */}}
{{- define "etched.restoreSelector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default .Chart.Name }}-restore
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{/*
Renders an object's labels and annotations. Takes a dict:

  root:                the root context
  selector:            the name of the template that renders the selector labels; defaults to the members' labels
  labels, annotations: entries for this object, which override the common ones
  pod:                 true for a pod. Pods omit the chart version, so that a new version alone does not restart them

Templates must treat every value added since the first release as optional, because `helm upgrade --reuse-values` does
not add a newer chart's defaults.
*/}}
{{- define "etched.metadata" -}}
{{- $values := .root.Values -}}
{{- $origin := .pod | default false | ternary dict (include "etched.origin" .root | fromYaml) -}}
{{- $selector := include (.selector | default "etched.selector") .root | fromYaml -}}
{{- $labels := mergeOverwrite dict $origin ($values.commonLabels | default dict) (.labels | default dict) $selector -}}
{{- $annotations := mergeOverwrite dict ($values.commonAnnotations | default dict) (.annotations | default dict) -}}
labels: {{- toYaml $labels | nindent 2 }}
{{- with $annotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "etched.origin" -}}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- end -}}

{{/* The annotations that tell Prometheus to scrape the given port. */}}
{{- define "etched.scrape" -}}
prometheus.io/scrape: "true"
prometheus.io/port: {{ quote . }}
prometheus.io/path: /metrics
{{- end -}}

{{/* The pods' ServiceAccount name, or empty for the namespace's default account. */}}
{{- define "etched.serviceAccount" -}}
{{- with .Values.serviceAccount -}}
{{ .name | default (.create | default false | ternary (include "etched.fullname" $) "") }}
{{- end -}}
{{- end -}}

{{/*
The `spec` fields that all pods share. Takes a list of the root context and the pod's own ServiceAccount name, or "" if
it has none.
*/}}
{{- define "etched.pod" -}}
{{- $root := index . 0 -}}
{{- $values := $root.Values -}}
automountServiceAccountToken: {{ ($values.serviceAccount | default dict).automountServiceAccountToken | default false }}
{{- with index . 1 | default (include "etched.serviceAccount" $root) }}
serviceAccountName: {{ . | quote }}
{{- end }}
# Otherwise every Service whose name starts with "etcd" injects environment variables that the server reads as settings.
enableServiceLinks: false
securityContext: {{- toYaml $values.podSecurityContext | nindent 2 }}
{{- with $values.image.pullSecrets }}
imagePullSecrets: {{- range . }}{{ dict "name" . | list | toYaml | nindent 2 }}{{ end }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/*
Scheduling constraints for pods that mount a member's volume. Takes a list of the root context and the labels of those
pods.
*/}}
{{- define "etched.placement" -}}
{{- $values := (index . 0).Values -}}
{{- $labels := index . 1 -}}
topologySpreadConstraints:
  {{- range $key, $whenUnsatisfiable := $values.topologySpread }}
  - topologyKey: {{ $key }}
    maxSkew: 1
    whenUnsatisfiable: {{ $whenUnsatisfiable }}
    # Otherwise a tainted control-plane node counts as a node with no members, which prevents every other node from
    # running a second member.
    nodeTaintsPolicy: Honor
    labelSelector:
      matchLabels: {{- $labels | nindent 8 }}
  {{- end }}
{{- with $values.affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- end -}}

{{/* The `spec` of a member's PersistentVolumeClaim. */}}
{{- define "etched.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests: {storage: {{ .Values.persistence.size }}}
{{- end -}}

{{/* The DNS domain of the individual members. */}}
{{- define "etched.domain" -}}
{{ include "etched.fullname" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "etched.image" -}}
{{- $missing := "image.repository: give the name of your image of etched. docs/KUBERNETES.md says how to build it." -}}
{{- $repository := required $missing .Values.image.repository -}}
{{- with .Values.image.registry }}{{ . }}/{{ end -}}
{{ $repository }}
{{- with .Values.image.digest }}@{{ . }}{{ else }}:{{ .Values.image.tag | default .Chart.Version }}{{ end -}}
{{- end -}}

{{/* The name of the Secret that a pod needs to join the cluster automatically. */}}
{{- define "etched.joinSecret" -}}
{{ (.Values.auth.join | default dict).existingSecret | default (printf "%s-join" (include "etched.fullname" .)) }}
{{- end -}}

{{/*
The source of the join secret: "given", "chart", "password" or "none".

`helm template` cannot look up the chart's Secret, so a random value would change at every render. This case is detected
by listing Secrets, which returns an empty dict only under `helm template`. The members then use the root password, or
no secret if they do not need one.
*/}}
{{- define "etched.joinSource" -}}
{{- $rbac := .Values.auth.rbac -}}
{{- $hasOwnCA := eq (include "etched.peerSource" .) "cert-manager" -}}
{{- $mayJoin := or (ne (toString .Values.autoJoin) "false") (list .Values.extraArgs .Values.extraEnvVars | toJson | regexMatch "(?i)feature.gates|config.file") -}}
{{- if (.Values.auth.join | default dict).existingSecret -}}
given
{{- else if or $rbac.rootPassword (and $rbac.create (not $rbac.existingSecret)) (lookup "v1" "Secret" .Release.Namespace (include "etched.joinSecret" .)) (lookup "v1" "Secret" .Release.Namespace "") -}}
chart
{{- else if $rbac.create -}}
password
{{- else if or $hasOwnCA (not $mayJoin) -}}
none
{{- else -}}
chart
{{- end -}}
{{- end -}}

{{/* The name of the Secret that holds the root password. */}}
{{- define "etched.passwordSecret" -}}
{{ .Values.auth.rbac.existingSecret | default (include "etched.fullname" .) }}
{{- end -}}

{{- define "etched.passwordKey" -}}
{{ empty .Values.auth.rbac.existingSecret | ternary "etcd-root-password" .Values.auth.rbac.existingSecretPasswordKey }}
{{- end -}}

{{/* The name of the Secret that holds a certificate. Takes a list of the root context and "client" or "peer". */}}
{{- define "etched.certificateSecret" -}}
{{- $root := index . 0 -}}
{{- $side := index . 1 -}}
{{- if and (eq $side "peer") (eq (include "etched.peerSource" $root) "generated") -}}
{{ include "etched.generatedSecret" $root }}
{{- else -}}
{{ (index $root.Values.auth $side).existingSecret | default (printf "%s-%s-tls" (include "etched.fullname" $root) $side) }}
{{- end -}}
{{- end -}}

{{/* The DNS names of at least five members as a YAML list, so that scaling up does not change a certificate. */}}
{{- define "etched.certifiedMembers" -}}
{{- $names := list -}}
{{- range until (max 5 (int .Values.replicaCount) | int) -}}
{{- $names = append $names (printf "%s-%d.%s" (include "etched.fullname" $) . (include "etched.domain" $)) -}}
{{- end -}}
{{ toYaml $names }}
{{- end -}}

{{/* The server's environment variables, excluding `extraEnvVars`. */}}
{{- define "etched.environment" -}}
{{- $domain := include "etched.domain" . -}}
{{- $client := .Values.auth.client.secureTransport | ternary "https" "http" -}}
{{- $peer := include "etched.peerScheme" . -}}
- name: ETCD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: ETCD_DATA_DIR
  value: {{ include "etched.dataDir" . }}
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
  value: {{ include "etched.token" . }}
{{- $gates := ne (toString .Values.autoJoin) "false" | ternary (list "AutoJoin=true") list }}
{{- if .Values.holdClusterVersion }}{{ $gates = append $gates "HoldClusterVersion=true" }}{{ end }}
{{- with $gates }}
- name: ETCHED_FEATURE_GATES
  value: {{ join "," . }}
{{- end }}
{{- /* Set the secret even if `autoJoin` is off, because `extraArgs` can enable the feature gate. */}}
{{- $source := include "etched.joinSource" . }}
{{- if eq $source "password" }}
- name: ETCHED_JOIN_SECRET
  valueFrom: {secretKeyRef: {name: {{ include "etched.passwordSecret" . | quote }}, key: {{ include "etched.passwordKey" . | quote }}}}
{{- else if ne $source "none" }}
- name: ETCHED_JOIN_SECRET
  valueFrom: {secretKeyRef: {name: {{ include "etched.joinSecret" . | quote }}, key: join-secret}}
{{- end }}
- name: ETCD_AUTO_COMPACTION_MODE
  value: {{ .Values.autoCompactionMode }}
- name: ETCD_AUTO_COMPACTION_RETENTION
  {{- /* Without int64, Helm renders a large number from a values file in scientific notation. */}}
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
{{- if .Values.auth.peer.useAutoTLS }}
- name: ETCD_PEER_AUTO_TLS
  value: "true"
{{- else if eq $peer "https" }}
- name: ETCD_PEER_CERT_FILE
  value: /etc/etcd/peer/tls.crt
- name: ETCD_PEER_KEY_FILE
  value: /etc/etcd/peer/tls.key
- name: ETCD_PEER_CLIENT_CERT_AUTH
  value: "true"
- name: ETCD_PEER_TRUSTED_CA_FILE
  value: /etc/etcd/peer/ca.crt
{{- end }}
{{- if include "etched.usesGeneratedSecret" . }}
{{- /* This CA has signed only one certificate. Comparing addresses would reject a restarted pod until DNS caches expire. */}}
- name: ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION
  value: "true"
{{- end }}
{{- if include "etched.bitnamiKey" . }}
- name: ETCD_AUTH_TOKEN
  value: jwt,priv-key=/opt/bitnami/etcd/certs/token/jwt-token.pem,sign-method=RS256,ttl=10m
{{- end }}
{{- if .Values.auth.rbac.create }}
- name: ETCD_ROOT_PASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ include "etched.passwordSecret" . }}
      key: {{ include "etched.passwordKey" . }}
{{- else }}
- name: ALLOW_NONE_AUTHENTICATION
  value: "yes"
{{- end }}
{{- end -}}
