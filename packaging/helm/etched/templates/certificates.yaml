{{- $full := include "etched.fullname" . }}
{{- $isPeerIssued := has (include "etched.peerSource" .) (list "issuer" "cert-manager") }}
{{- range $side := list "client" "peer" }}
{{- $auth := index $.Values.auth $side }}
{{- if eq $side "peer" | ternary $isPeerIssued (and $auth.secureTransport (not $auth.existingSecret)) }}
{{- $authority := printf "%s-%s-ca" $full $side }}
{{- if not $auth.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $authority }}-root
  {{- include "etched.metadata" (dict "root" $) | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $authority }}
  {{- include "etched.metadata" (dict "root" $) | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $authority }}
  secretName: {{ $authority }}
  duration: 87600h
  # Keep the CA's key on renewal. Otherwise members would not trust certificates that are signed afterwards.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: {{ $authority }}-root, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $authority }}
  {{- include "etched.metadata" (dict "root" $) | nindent 2 }}
spec:
  ca: {secretName: {{ $authority }}}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $full }}-{{ $side }}
  {{- include "etched.metadata" (dict "root" $) | nindent 2 }}
spec:
  secretName: {{ include "etched.certificateSecret" (list $ $side) }}
  issuerRef: {{- $auth.issuerRef | default (dict "name" $authority "kind" "Issuer") | toYaml | nindent 4 }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, key encipherment, server auth, client auth]
  dnsNames:
    {{- include "etched.certifiedMembers" $ | nindent 4 }}
    {{- if eq $side "client" }}
    {{- range list "" (printf ".%s" $.Release.Namespace) (printf ".%s.svc" $.Release.Namespace) (printf ".%s.svc.%s" $.Release.Namespace $.Values.clusterDomain) }}
    - {{ $full }}{{ . }}
    {{- end }}
    - localhost
  ipAddresses: [127.0.0.1]
    {{- end }}
{{- end }}
{{- end }}
