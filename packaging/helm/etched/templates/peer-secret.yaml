{{- if eq (include "etched.peerSource" .) "generated" }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "etched.generatedSecret" . }}
  # Keep the Secret after an uninstall, like the volumes, and after a move to Argo CD.
  {{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
  {{- include "etched.metadata" (dict "root" . "annotations" $keep) | nindent 2 }}
data:
  {{- with include "etched.generatedFiles" . }}
  {{- . | nindent 2 }}
  {{- else }}
  {{- /* Nothing renews the certificate, so it is valid for 100 years and for any number of members. The CA's key is discarded. */}}
  {{- $full := include "etched.fullname" . }}
  {{- $domain := include "etched.domain" . }}
  {{- $names := append (include "etched.certifiedMembers" . | fromYamlArray) (printf "*.%s" $domain) }}
  {{- $authority := genCA (printf "%s-peer-ca" $full) 36500 }}
  {{- $certificate := genSignedCert (printf "%s-peer" $full) nil $names 36500 $authority }}
  ca.crt: {{ b64enc $authority.Cert }}
  domain: {{ b64enc $domain }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
  {{- end }}
{{- end }}
