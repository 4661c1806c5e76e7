{{- $full := include "etched.fullname" . }}
{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $full }}
  {{- include "etched.metadata" (dict "root" $ "labels" .labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "etched.selector" $ | nindent 6 }}
  endpoints:
    # Only the headless Service exposes this port, so each member is scraped once.
    - port: metrics
      interval: {{ .interval }}
      relabelings:
        # The alert rules recognise a cluster by "etcd" in its job name.
        - {targetLabel: job, replacement: {{ contains "etcd" $full | ternary $full (printf "etcd-%s" $full) }}}
{{- if $.Values.backup.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $full }}-backup
  {{- include "etched.metadata" (dict "root" $ "selector" "etched.backupSelector" "labels" .labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "etched.backupSelector" $ | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      interval: {{ .interval }}
      relabelings:
        # If this job name contained "etcd" or "etched", the alert rules would treat the backup as a cluster.
        - {targetLabel: job, replacement: {{ regexReplaceAll "etcd|etched" $full "kv" }}-backup}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.metrics.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $full }}
  {{- include "etched.metadata" (dict "root" $ "labels" .labels) | nindent 2 }}
spec: {{- $.Files.Get "monitoring/alerts.yaml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.metrics.dashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $full }}-dashboard
  {{- include "etched.metadata" (dict "root" $ "labels" .labels) | nindent 2 }}
data:
  etcd.json: |
    {{- $.Files.Get "monitoring/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
