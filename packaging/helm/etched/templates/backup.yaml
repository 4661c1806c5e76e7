{{- with .Values.backup }}
{{- if .enabled }}
{{- $name := printf "%s-backup" (include "etched.fullname" $) }}
{{- $client := $.Values.auth.client }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  {{- include "etched.metadata" (dict "root" $ "selector" "etched.backupSelector") | nindent 2 }}
spec:
  # Stop the backup during a restore, so that all members restore from the same data.
  replicas: {{ if include "etched.restoring" $ }}0{{ else }}1{{ end }}
  # Pods on different nodes cannot mount the volume at the same time.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "etched.backupSelector" $ | nindent 6 }}
  template:
    metadata:
      {{- $annotations := $.Values.metrics.scrapeAnnotations | default false | ternary (include "etched.scrape" "2390" | fromYaml) dict }}
      {{- include "etched.metadata" (dict "root" $ "pod" true "selector" "etched.backupSelector" "annotations" $annotations) | nindent 6 }}
    spec:
      {{- include "etched.pod" (list $ .serviceAccountName) | nindent 6 }}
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
            {{- with .extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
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
            {{- with .extraEnvVars }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with .existingSecret }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 2390}
          resources: {{- toYaml .resources | nindent 12 }}
          securityContext: {{- toYaml $.Values.containerSecurityContext | nindent 12 }}
          volumeMounts:
            # Commands that read the backup need temporary space for the whole database.
            - {name: tmp, mountPath: /tmp}
            {{- if not .place }}
            - {name: backup, mountPath: /backup}
            {{- end }}
            {{- if $client.secureTransport }}
            - {name: client-tls, mountPath: /etc/etcd/client, readOnly: true}
            {{- end }}
            {{- with .extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        {{- with .extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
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
            # Allow the pod's group to read the private key.
            defaultMode: 0440
        {{- end }}
{{- if not .place }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  # Keep the backup when the release is uninstalled.
  {{- include "etched.metadata" (dict "root" $ "selector" "etched.backupSelector" "annotations" (dict "helm.sh/resource-policy" "keep")) | nindent 2 }}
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
