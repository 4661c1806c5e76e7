{{/*
Fails if a migration from Bitnami's chart would lose members, data or settings. See bitnami/README.md for the steps.

The checks inspect the running pods instead of their StatefulSet, because a pod keeps its preStop hook until it is
replaced.
*/}}
{{- define "etched.checkBitnami" -}}
{{- $full := include "etched.fullname" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $count := int .Values.replicaCount -}}
{{- $running := false -}}
{{- $unready := "" -}}
{{- range until (add1 $count | int) -}}
{{- $name := printf "%s-%d" $full . -}}
{{- $pod := lookup "v1" "Pod" $namespace $name -}}
{{- $ready := false -}}
{{- range dig "status" "conditions" list $pod -}}
{{- if and (eq .type "Ready") (eq .status "True") }}{{ $ready = true }}{{ end -}}
{{- end -}}
{{- /* The last pod is replaced first, so it need not be ready. */ -}}
{{- if and (not $ready) (lt (add1 .) $count) }}{{ $unready = $name }}{{ end -}}
{{- range $container := dig "spec" "containers" list $pod -}}
{{- if and (eq .name "etcd") (toJson .volumeMounts | contains "\"/bitnami/etcd\"") -}}
{{- $running = true -}}
{{- include "etched.checkBitnamiPod" (list $ $name $container) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- /* Listing the claims returns nothing only if Helm cannot query Kubernetes. */ -}}
{{- if and .Values.fromBitnami (not (include "etched.found" . | fromYaml).members) (lookup "v1" "PersistentVolumeClaim" $namespace "") -}}
{{- range until $count -}}
{{- if not (and $.Values.persistence.enabled (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $full .))) -}}
{{- printf "fromBitnami: a member would not get the volume claim data-%s-%d. Check fullnameOverride, replicaCount and persistence.enabled." $full . | fail -}}
{{- end -}}
{{- end -}}
{{- if and (not $running) (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $full $count)) -}}
{{- printf "replicaCount: no member would get the volume claim data-%s-%d. Raise the number, or delete the claim if its member was removed." $full $count | fail -}}
{{- end -}}
{{- $rbac := .Values.auth.rbac -}}
{{- if and $rbac.create (not (or $rbac.rootPassword $rbac.existingSecret (lookup "v1" "Secret" $namespace $full))) -}}
{{- fail "auth.rbac: the root password is unknown. Set rootPassword or existingSecret, or create=false for a store without users." -}}
{{- end -}}
{{- if and $running $unready (ne (int .Values.upgradeUnready) (int .Release.Revision)) -}}
{{- printf "fromBitnami: %s is not ready, so the store could stop when another pod is replaced. Wait until it is ready, or add --set upgradeUnready=%d." $unready (int .Release.Revision) | fail -}}
{{- end -}}
{{- end -}}
{{- if $running }}{{ include "etched.checkBitnamiObjects" . }}{{ end -}}
{{- if and $running (lookup "apps/v1" "StatefulSet" $namespace $full | dig "spec" "template" "spec" "containers" list | toJson | contains "\"/bitnami/etcd\"") -}}
{{- printf "fromBitnami: the values are compatible. Now run `kubectl delete statefulset %s --cascade=orphan`, and repeat this command. The pods keep running." $full | fail -}}
{{- end -}}
{{- end -}}

{{/* Fails if the upgrade would change the Service's address, expose it to more clients, or delete snapshots. */}}
{{- define "etched.checkBitnamiObjects" -}}
{{- $full := include "etched.fullname" . -}}
{{- $service := .Values.service -}}
{{- with lookup "v1" "Service" .Release.Namespace $full -}}
{{- $port := (first .spec.ports).port | int -}}
{{- if or (ne .spec.type $service.type) (ne $port (int $service.port)) -}}
{{- printf "service: %s has service.type=%s and service.port=%d. Keep both during the move." $full .spec.type $port | fail -}}
{{- end -}}
{{- if eq .spec.type "LoadBalancer" -}}
{{- $needed := omit (.metadata.annotations | default dict) "meta.helm.sh/release-name" "meta.helm.sh/release-namespace" -}}
{{- with .spec.loadBalancerSourceRanges -}}
{{- $_ := set $needed "service.beta.kubernetes.io/load-balancer-source-ranges" (join "," .) -}}
{{- end -}}
{{- range $name, $value := $needed -}}
{{- if not (hasKey (merge dict ($service.annotations | default dict) ($.Values.commonAnnotations | default dict)) $name) -}}
{{- printf "service.annotations: add `%s: %q`. Otherwise the load balancer could become public." $name $value | fail -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- with lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "%s-snapshotter" $full) -}}
{{- if ne (dig "metadata" "annotations" "helm.sh/resource-policy" "" .) "keep" -}}
{{- printf "fromBitnami: Helm would delete your snapshots. First run `kubectl annotate pvc %s helm.sh/resource-policy=keep`." .metadata.name | fail -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The base64-encoded JWT signing key that Bitnami's chart generated, or empty if there is none. */}}
{{- define "etched.bitnamiKey" -}}
{{- if .Values.fromBitnami -}}
{{- lookup "v1" "Secret" .Release.Namespace (printf "%s-jwt-token" (include "etched.fullname" .)) | dig "data" "jwt-token.pem" "" -}}
{{- end -}}
{{- end -}}

{{/*
Checks the values against a pod from Bitnami's chart. Takes a list of the root context, the pod's name and its
container.
*/}}
{{- define "etched.checkBitnamiPod" -}}
{{- $root := index . 0 -}}
{{- $pod := index . 1 -}}
{{- $container := index . 2 -}}
{{- $values := $root.Values -}}
{{- if not $values.fromBitnami -}}
{{- printf "fromBitnami: %s is a pod of Bitnami's chart. Follow bitnami/README.md of this chart." $pod | fail -}}
{{- end -}}
{{- if dig "lifecycle" "preStop" dict $container | toJson | contains "prestop" -}}
{{- printf "fromBitnami: %s has a hook that removes its member when it stops. First upgrade Bitnami's chart with removeMemberOnContainerTermination=false, and wait until all pods are replaced." $pod | fail -}}
{{- end -}}
{{- with dig "securityContext" "runAsUser" 0 $container -}}
{{- $context := merge dict ($values.containerSecurityContext | default dict) ($values.podSecurityContext | default dict) -}}
{{- if and $context.runAsUser (ne (int $context.runAsUser) (int .)) -}}
{{- printf "podSecurityContext.runAsUser: the files of %s belong to the user %d." $pod (int .) | fail -}}
{{- end -}}
{{- end -}}
{{- $new := dict -}}
{{- range concat (include "etched.environment" $root | fromYamlArray) ($values.extraEnvVars | default list) -}}
{{- $_ := set $new .name (.value | default "" | toString) -}}
{{- end -}}
{{- $old := dict "ETCD_AUTO_COMPACTION_RETENTION" "0" -}}
{{- range $container.env -}}
{{- $_ := set $old .name (regexReplaceAll "^/bitnami/etcd" (.value | default "") "/var/lib/etcd" | replace "$(MY_POD_NAME)" "$(ETCD_NAME)") -}}
{{- end -}}
{{- $members := get $old "ETCD_INITIAL_CLUSTER" | splitList "," | compact | len | max 1 -}}
{{- if ne (int $members) (int $values.replicaCount) -}}
{{- printf "replicaCount: the store of %s has replicaCount=%d. Keep this number during the move." $pod $members | fail -}}
{{- end -}}
{{- $unchangeable := dict "ETCD_INITIAL_ADVERTISE_PEER_URLS" "auth.peer.secureTransport, clusterDomain" "ETCD_LISTEN_CLIENT_URLS" "auth.client.secureTransport" "ETCD_DATA_DIR" "extraEnvVars" "ETCD_AUTO_COMPACTION_MODE" "autoCompactionMode" "ETCD_AUTO_COMPACTION_RETENTION" "autoCompactionRetention" -}}
{{- range $name, $value := $unchangeable -}}
{{- if and (hasKey $old $name) (ne (get $old $name) (get $new $name)) -}}
{{- printf "%s: %s needs %s=%s, and would get %s." $value $pod $name (get $old $name) (get $new $name) | fail -}}
{{- end -}}
{{- end -}}
{{- $token := get $old "ETCD_AUTH_TOKEN" -}}
{{- if and (hasPrefix "jwt" $token) (ne $token (get $new "ETCD_AUTH_TOKEN")) -}}
{{- printf "extraEnvVars: %s needs ETCD_AUTH_TOKEN=%s, or members would refuse each other's tokens. A key in your own secret also needs extraVolumes and extraVolumeMounts." $pod $token | fail -}}
{{- end -}}
{{- /* These variables can be dropped: either only Bitnami's scripts read them, or the cluster works without them. */ -}}
{{- $droppable := "^ETCD_(ON_K8S|START_FROM_SNAPSHOT|INIT_SNAPSHOT.*|DISASTER_RECOVERY|DISABLE_.*|CLUSTER_DOMAIN|LOG_LEVEL|AUTH_TOKEN|AUTO_TLS|ROOT_PASSWORD.*)$" -}}
{{- range $name, $_ := $old -}}
{{- if and (hasPrefix "ETCD_" $name) (not (hasKey $new $name)) (not (regexMatch $droppable $name)) -}}
{{- printf "fromBitnami: %s would lose the variable %s. Use the same auth values as before, or add it to extraEnvVars. An empty value drops it." $pod $name | fail -}}
{{- end -}}
{{- end -}}
{{- if and (or (hasKey $old "ETCD_ROOT_PASSWORD") (hasKey $old "ETCD_ROOT_PASSWORD_FILE")) (not $values.auth.rbac.create) -}}
{{- printf "auth.rbac.create: %s has a password for root. Without this value, Helm would delete its secret." $pod | fail -}}
{{- end -}}
{{- if and (hasKey $old "ETCD_PEER_CERT_FILE") (not (or $values.auth.peer.existingSecret $values.auth.peer.issuerRef)) -}}
{{- printf "auth.peer.existingSecret: %s would not trust a new CA. Specify a secret that contains its current CA certificate." $pod | fail -}}
{{- end -}}
{{- end -}}
