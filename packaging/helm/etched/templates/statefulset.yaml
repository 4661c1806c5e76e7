{{- $sides := .Values.auth.client.secureTransport | ternary (list "client") list -}}
{{- if not (has (include "etched.peerSource" .) (list "none" "auto")) }}{{ $sides = append $sides "peer" }}{{ end -}}
{{- $annotations := dict "kubectl.kubernetes.io/default-container" "etcd" -}}
{{- if .Values.metrics.scrapeAnnotations -}}
{{- $annotations = merge $annotations (include "etched.scrape" "2381" | fromYaml) -}}
{{- end -}}
{{- $annotations = mergeOverwrite $annotations (.Values.podAnnotations | default dict) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "etched.fullname" . }}
  {{- include "etched.metadata" (dict "root" .) | nindent 2 }}
spec:
  serviceName: {{ include "etched.fullname" . }}-headless
  replicas: {{ if include "etched.restoring" . }}0{{ else }}{{ .Values.replicaCount }}{{ end }}
  # Start all pods at once, because the first member cannot become ready until a second one is running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "etched.selector" . | nindent 6 }}
  template:
    metadata:
      {{- include "etched.metadata" (dict "root" . "pod" true "labels" .Values.podLabels "annotations" $annotations) | nindent 6 }}
    spec:
      {{- include "etched.pod" (list . "") | nindent 6 }}
      {{- include "etched.placement" (list . (include "etched.selector" .)) | nindent 6 }}
      {{- with .Values.initContainers }}
      initContainers: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: etcd
          image: {{ include "etched.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [etched]
          {{- with .Values.extraArgs }}
          args: {{- toYaml . | nindent 12 }}
          {{- end }}
          env:
            {{- $overridden := list }}
            {{- range .Values.extraEnvVars }}{{ $overridden = append $overridden .name }}{{ end }}
            {{- range include "etched.environment" . | fromYamlArray }}
            {{- if not (has .name $overridden) }}{{ list . | toYaml | nindent 12 }}{{ end }}
            {{- end }}
            {{- with .Values.extraEnvVars }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            {{- mergeOverwrite (dict "timeoutSeconds" 15) (.Values.startupProbe | default dict) | toYaml | nindent 12 }}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            {{- toYaml .Values.livenessProbe | nindent 12 }}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.containerSecurityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            {{- range $sides }}
            - {name: {{ . }}-tls, mountPath: /etc/etcd/{{ . }}, readOnly: true}
            {{- end }}
            {{- if include "etched.bitnamiKey" . }}
            - {name: jwt-token, mountPath: /opt/bitnami/etcd/certs/token, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
        {{- with .Values.sidecars }}{{ toYaml . | nindent 8 }}{{ end }}
      volumes:
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- if include "etched.bitnamiKey" . }}
        - name: jwt-token
          secret: {secretName: {{ include "etched.fullname" . }}-jwt-token, defaultMode: 0440}
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        - name: data
          emptyDir: {}
        {{- end }}
        {{- range $sides }}
        - name: {{ . }}-tls
          secret:
            secretName: {{ include "etched.certificateSecret" (list $ .) }}
            # Allow the pod's group to read the private key. Without `fsGroup`, the files belong to root.
            defaultMode: {{ ($.Values.podSecurityContext | default dict).fsGroup | empty | and (eq . "peer") (include "etched.usesGeneratedSecret" $ | empty | not) | ternary "0444" "0440" }}
        {{- end }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec: {{- include "etched.claim" . | nindent 8 }}
  {{- end }}
