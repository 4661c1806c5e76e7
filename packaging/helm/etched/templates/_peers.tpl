{{/*
The source of the members' peer certificate:

  none:         the members do not use TLS
  auto:         each member signs its own certificate
  given:        `auth.peer.existingSecret`
  issuer:       cert-manager, with `auth.peer.issuerRef`
  cert-manager: cert-manager, with a CA of the chart
  generated:    Helm, in the Secret of peer-secret.yaml
  unknown:      the values do not say, and Helm cannot query Kubernetes

The result is cached in the root context, because it takes several queries.
*/}}
{{- define "etched.peerSource" -}}
{{- if not .peerSource }}{{ $_ := set . "peerSource" (include "etched.findPeerSource" .) }}{{ end -}}
{{ .peerSource }}
{{- end -}}

{{- define "etched.findPeerSource" -}}
{{- $peer := .Values.auth.peer -}}
{{- if eq (toString $peer.secureTransport) "false" -}}
none
{{- else if $peer.useAutoTLS -}}
auto
{{- else if $peer.existingSecret -}}
given
{{- else if $peer.issuerRef -}}
issuer
{{- else -}}
{{- $history := include "etched.history" . -}}
{{- $usesCertManager := and $peer.secureTransport (.Capabilities.APIVersions.Has "cert-manager.io/v1") -}}
{{- if or (eq $history "generated") (and (eq $history "new") (not $usesCertManager)) -}}
generated
{{- else if $peer.secureTransport -}}
cert-manager
{{- else if eq $history "unknown" -}}
unknown
{{- else -}}
none
{{- end -}}
{{- end -}}
{{- end -}}

{{/*
What Kubernetes shows of an earlier release:

  new:       there are no members and no volumes
  generated: the members use a certificate that this chart generated
  other:     the members do not
  unknown:   Helm cannot query Kubernetes, which is the only case in which listing the claims returns nothing

`.Release.IsInstall` cannot replace this. Volumes outlive a release, and an upgrade can enable this chart as a subchart.
*/}}
{{- define "etched.history" -}}
{{- $full := include "etched.fullname" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $claims := lookup "v1" "PersistentVolumeClaim" $namespace "" -}}
{{- $record := (lookup "v1" "ConfigMap" $namespace (include "etched.record" .)).data -}}
{{- $set := lookup "apps/v1" "StatefulSet" $namespace $full -}}
{{- $exists := or $set (and $record .Release.IsUpgrade) -}}
{{- range $claims.items -}}
{{- $isOfMember := regexMatch (printf "^data-%s-[0-9]+$" (regexQuoteMeta $full)) .metadata.name -}}
{{- if and $isOfMember (not .metadata.deletionTimestamp) }}{{ $exists = true }}{{ end -}}
{{- end -}}
{{- if not $claims -}}
unknown
{{- else if not $exists -}}
new
{{- else if $record -}}
{{ eq (get $record "peerCertificate") "generated" | ternary "generated" "other" }}
{{- else if $set -}}
{{ toJson $set.spec | contains (include "etched.generatedSecret" . | quote) | ternary "generated" "other" }}
{{- else -}}
{{ include "etched.generatedFiles" . | empty | ternary "other" "generated" }}
{{- end -}}
{{- end -}}

{{- define "etched.peerScheme" -}}
{{ eq (include "etched.peerSource" .) "none" | ternary "http" "https" }}
{{- end -}}

{{/* The name differs from that of cert-manager's Secret, so that neither can overwrite the other. */}}
{{- define "etched.generatedSecret" -}}
{{ include "etched.fullname" . }}-peer-generated
{{- end -}}

{{/* The `data` of the generated Secret as YAML, or empty if there is none for the members' DNS domain. */}}
{{- define "etched.generatedFiles" -}}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (include "etched.generatedSecret" .) -}}
{{- if eq (dig "data" "domain" "" $secret | b64dec) (include "etched.domain" .) }}{{ toYaml $secret.data }}{{ end -}}
{{- end -}}

{{/* Fails if the members could get a new CA or other URLs by accident, and could then no longer reach each other. */}}
{{- define "etched.checkPeers" -}}
{{- $source := include "etched.peerSource" . -}}
{{- if eq $source "unknown" -}}
{{- fail "auth.peer: Helm cannot query Kubernetes, so it generates no peer certificate. For a new cluster, set auth.peer.existingSecret or auth.peer.issuerRef. For an existing cluster without peer TLS, or to opt out, set auth.peer.secureTransport=false. To preview a release of Helm, use --dry-run=server. See \"Peers\" in the chart's README." -}}
{{- end -}}
{{- if and (eq $source "generated") (not (include "etched.generatedFiles" .)) (ne (include "etched.history" .) "new") -}}
{{- printf "auth.peer: the Secret %s is missing, or is for another clusterDomain. The members would not trust a new certificate. See \"Peers\" in the chart's README." (include "etched.generatedSecret" .) | fail -}}
{{- end -}}
{{- end -}}

{{/* Not empty if the peers use the generated certificate, also if its Secret is named in auth.peer.existingSecret. */}}
{{- define "etched.usesGeneratedSecret" -}}
{{- $source := include "etched.peerSource" . -}}
{{- $isNamed := and (eq $source "given") (eq .Values.auth.peer.existingSecret (include "etched.generatedSecret" .)) -}}
{{- if or (eq $source "generated") $isNamed }}true{{ end -}}
{{- end -}}
