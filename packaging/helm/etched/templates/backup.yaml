{{- with .Values.backup }}
{{- if .enabled }}
{{- $name := printf "%s-backup" (include "etched.fullname" $) }}
{{- $client := $.Values.auth.client }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "etched.backupLabels" $ | nindent 4 }}
spec:
  replicas: 1
  # Two pods on different nodes cannot have the same volume.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "etched.backupSelector" $ | nindent 6 }}
  template:
    metadata:
      labels: {{- include "etched.backupSelector" $ | nindent 8 }}
      {{- if $.Values.metrics.scrapeAnnotations }}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "2390"
        prometheus.io/path: /metrics
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      securityContext: {{- toYaml $.Values.podSecurityContext | nindent 8 }}
      {{- with $.Values.image.pullSecrets }}
      imagePullSecrets: {{- range . }}{{ dict "name" . | list | toYaml | nindent 8 }}{{ end }}
      {{- end }}
      {{- with $.Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $.Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: backup
          image: {{ include "etched.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [etchedutl, backup, run]
          args:
            - --to={{ .place | default "/backup/store" }}
            - --keep-hourly={{ .keepHourly }}
            - --keep-daily={{ .keepDaily }}
            - --metrics-addr=http://0.0.0.0:2390
          env:
            - name: ETCDCTL_ENDPOINTS
              value: {{ $client.secureTransport | ternary "https" "http" }}://{{ include "etched.fullname" $ }}.{{ $.Release.Namespace }}.svc:{{ $.Values.service.port }}
            {{- if $client.secureTransport }}
            - {name: ETCDCTL_CACERT, value: /etc/etcd/client/ca.crt}
            {{- end }}
            {{- if $client.enableAuthentication }}
            - {name: ETCDCTL_CERT, value: /etc/etcd/client/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/etcd/client/tls.key}
            {{- end }}
            {{- if $.Values.auth.rbac.create }}
            - {name: ETCDCTL_USER, value: root}
            - name: ETCDCTL_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ include "etched.passwordSecret" $ }}
                  key: {{ include "etched.passwordKey" $ }}
            {{- end }}
          {{- with .existingSecret }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 2390}
          resources: {{- toYaml .resources | nindent 12 }}
          securityContext: {{- toYaml $.Values.containerSecurityContext | nindent 12 }}
          volumeMounts:
            # Commands that read the backup need space for the whole store.
            - {name: tmp, mountPath: /tmp}
            {{- if not .place }}
            - {name: backup, mountPath: /backup}
            {{- end }}
            {{- if $client.secureTransport }}
            - {name: client-tls, mountPath: /etc/etcd/client, readOnly: true}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if not .place }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ $name }}}
        {{- end }}
        {{- if $client.secureTransport }}
        - name: client-tls
          secret:
            secretName: {{ include "etched.certificateSecret" (list $ "client") }}
            # The group of the pod may read the key.
            defaultMode: 0440
        {{- end }}
{{- if not .place }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "etched.backupLabels" $ | nindent 4 }}
  annotations:
    # A backup must outlive what it backs up.
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .persistence.storageClass }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests: {storage: {{ .persistence.size }}}
{{- end }}
{{- end }}
{{- end }}
