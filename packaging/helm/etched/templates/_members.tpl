{{/*
The name of the ConfigMap that records the members. It does not depend on `nameOverride`, because a renamed cluster
would otherwise replace the existing one undetected.
*/}}
{{- define "etched.record" -}}
{{ .Release.Name }}-{{ lower .Chart.Name }}-members
{{- end -}}

{{/*
The initial cluster in the format that the server expects:
`store-etcd-0=http://store-etcd-0.store-etcd-headless...:2380,...`. Member names and URLs never change.
*/}}
{{- define "etched.initialCluster" -}}
{{- $full := include "etched.fullname" . -}}
{{- $domain := include "etched.domain" . -}}
{{- $scheme := include "etched.peerScheme" . -}}
{{- $members := list -}}
{{- range until (int .Values.replicaCount) -}}
{{- $members = append $members (printf "%s-%d=%s://%s-%d.%s:2380" $full . $scheme $full . $domain) -}}
{{- end -}}
{{- join "," $members -}}
{{- end -}}

{{/*
The current state of this cluster in Kubernetes, as YAML:

  members:   the members that the last release recorded in the ConfigMap; empty if the ConfigMap or all volumes are gone
  ready:     for each member, whether its pod is ready
  serves:    whether at least one pod is ready
  joins:     whether a member without data must join the existing cluster
  restored:  the `restore.name` with which the members were last started
  restoring: the name of the restore that is in its first step, if any

All fields are empty if Helm cannot query Kubernetes.
*/}}
{{- define "etched.found" -}}
{{- $namespace := .Release.Namespace -}}
{{- $record := (lookup "v1" "ConfigMap" $namespace (include "etched.record" .)).data | default dict -}}
{{- $members := get $record "ETCD_INITIAL_CLUSTER" | splitList "," | compact -}}
{{- $volume := false -}}
{{- $isAnyReady := false -}}
{{- $ready := list -}}
{{- range $members -}}
{{- $name := splitList "=" . | first -}}
{{- if lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s" $name) }}{{ $volume = true }}{{ end -}}
{{- $isReady := false -}}
{{- range dig "status" "conditions" list (lookup "v1" "Pod" $namespace $name) -}}
{{- if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ $isAnyReady = true }}{{ end -}}
{{- end -}}
{{- $ready = append $ready $isReady -}}
{{- end -}}
{{- $joins := or $isAnyReady (eq (get $record "ETCD_INITIAL_CLUSTER_STATE") "existing") -}}
{{- $found := dict "members" $members "ready" $ready "serves" $isAnyReady "joins" $joins -}}
{{- $found = merge $found (dict "restored" (get $record "restored") "restoring" (get $record "restoring")) -}}
{{- $volume | ternary $found (dict "members" list "restored" "") | toYaml -}}
{{- end -}}

{{/*
The initial cluster state. It is `existing` once a member has been ready, or after a restore, so that a member without
data cannot bootstrap a separate cluster.
*/}}
{{- define "etched.clusterState" -}}
{{- $found := include "etched.found" . | fromYaml -}}
{{- .Values.initialClusterState | default (or $found.joins (include "etched.restoreName" .) | empty | not | ternary "existing" "new") -}}
{{- end -}}

{{/* Fails if a change would lose quorum or abandon the existing data. */}}
{{- define "etched.checkChange" -}}
{{- $full := include "etched.fullname" . -}}
{{- $found := include "etched.found" . | fromYaml -}}
{{- $members := include "etched.initialCluster" . | splitList "," -}}
{{- $old := len $found.members -}}
{{- $new := len $members -}}
{{- if $old -}}
{{- if ne (first $members) (first $found.members) -}}
{{- printf "auth.peer.secureTransport, clusterDomain, nameOverride, fullnameOverride: the names and URLs of members cannot change. The first member is %s, and would become %s. To migrate to a new cluster, see \"Peers\" in the chart's README." (first $found.members) (first $members) | fail -}}
{{- end -}}
{{- if and (ne $old $new) (not $found.serves) -}}
{{- printf "replicaCount: the volumes belong to a cluster with replicaCount=%d, and none of its members is ready. Keep that value until all members are ready. To start with no data, run `helm uninstall` and delete the volumes. See \"Uninstall\" in the chart's README." $old | fail -}}
{{- end -}}
{{- if and (gt $new (add1 $old)) (eq (toString .Values.autoJoin) "false") -}}
{{- printf "replicaCount: add one member at a time. The next number is %d. See \"Scale\" in the chart's README." (add1 $old) | fail -}}
{{- end -}}
{{/* Kubernetes before 1.37 restarts the pod with the highest ordinal first, even if another pod is not ready. */}}
{{- $missing := "" -}}
{{- /* A restore stops all members anyway. */ -}}
{{- range $number, $ready := include "etched.restoring" . | empty | ternary $found.ready list -}}
{{- $name := printf "%s-%d" $full $number -}}
{{- if and $ready (ge $number $new) -}}
{{- printf "replicaCount: %s is still a member. First remove it from the cluster with `etcdctl member remove`. See \"Scale\" in the chart's README." $name | fail -}}
{{- end -}}
{{- if and $ready $missing (ne (int $.Values.upgradeUnready) (int $.Release.Revision)) -}}
{{- printf "%s is not ready. An upgrade could restart %s first, and the cluster could lose its quorum. Wait until all members are ready. If %s needs new values, see \"A member does not start\" in the chart's README, and add --set upgradeUnready=%d." $missing $name $missing (int $.Release.Revision) | fail -}}
{{- end -}}
{{- if not $ready }}{{ $missing = $name }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Fails if a value requires another value that is not set, or conflicts with another value. */}}
{{- define "etched.checkValues" -}}
{{- range $side := list "client" "peer" -}}
{{- $auth := index $.Values.auth $side -}}
{{- $isPlain := eq $side "peer" | ternary (eq (include "etched.peerSource" $) "none") (not $auth.secureTransport) -}}
{{- range list "enableAuthentication" "existingSecret" "issuerRef" "useAutoTLS" -}}
{{- if and (get $auth .) $isPlain -}}
{{- printf "auth.%s.%s: this value needs auth.%s.secureTransport=true. Otherwise, connections do not use TLS." $side . $side | fail -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and .Values.auth.peer.useAutoTLS (or .Values.auth.peer.existingSecret .Values.auth.peer.issuerRef) -}}
{{- fail "auth.peer.useAutoTLS: the members generate their own certificates. Remove existingSecret and issuerRef." -}}
{{- end -}}
{{- with .Values.backup -}}
{{- if and .existingSecret (not .place) -}}
{{- fail "backup.existingSecret: this value needs backup.place. A volume needs no credentials." -}}
{{- end -}}
{{- end -}}
{{- $tolerated := div (sub (int .Values.replicaCount) 1) 2 | max 1 -}}
{{- if and .Values.pdb.create (gt (int .Values.pdb.maxUnavailable) (int $tolerated)) -}}
{{- printf "pdb.maxUnavailable: with replicaCount=%d, the highest value is %d. A higher value would allow the cluster to lose its quorum." (int .Values.replicaCount) $tolerated | fail -}}
{{- end -}}
{{- range .Values.extraEnvVars -}}
{{- if and (has .name (list "ETCD_DATA_DIR" "ETCD_WAL_DIR")) .value (not (hasPrefix "/var/lib/etcd/" (printf "%s/" (clean (.value | default ""))))) -}}
{{- printf "extraEnvVars: %s must be in /var/lib/etcd. Other directories are not on the persistent volume." .name | fail -}}
{{- end -}}
{{- end -}}
{{- with .Values.serviceAccount -}}
{{- if and .annotations (not .create) -}}
{{- fail "serviceAccount.annotations: this value needs serviceAccount.create=true." -}}
{{- end -}}
{{- end -}}
{{- if and (not .Values.persistence.enabled) (gt (int .Values.replicaCount) 1) -}}
{{- fail "persistence.enabled: without volumes, only replicaCount=1 works. In a cluster, a pod that restarts without its data cannot rejoin." -}}
{{- end -}}
{{- end -}}
