{{- if include "etched.restoring" . }}
{{- $restore := .Values.restore }}
{{- $backup := .Values.backup }}
{{- $members := include "etched.initialCluster" . }}
{{- $fromOwnVolume := not (or $restore.snapshot $restore.place $backup.place) }}
{{- $bump := dig "bumpRevision" 1000000000 $restore | int64 }}
{{- /* Count only this restore's Jobs when spreading pods across nodes. */}}
{{- $labels := dict "app.kubernetes.io/component" (printf "restore-%s" $restore.name) }}
{{- $spread := merge (include "etched.restoreSelector" . | fromYaml) $labels | toYaml }}
{{- range $number, $member := splitList "," $members }}
{{- $name := splitList "=" $member | first }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "etched.restoreJob" (list $ $number) }}
  {{- include "etched.metadata" (dict "root" $ "selector" "etched.restoreSelector") | nindent 2 }}
spec:
  backoffLimit: 2
  template:
    metadata:
      {{- include "etched.metadata" (dict "root" $ "pod" true "selector" "etched.restoreSelector" "labels" $labels) | nindent 6 }}
    spec:
      restartPolicy: Never
      {{- include "etched.pod" (list $ $backup.serviceAccountName) | nindent 6 }}
      # Use the members' scheduling constraints, because a new volume may be bound to the node of its first pod.
      {{- include "etched.placement" (list $ $spread) | nindent 6 }}
      {{- with $restore.initContainers }}
      initContainers: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: restore
          image: {{ include "etched.image" $ }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [etchedutl, {{ if $restore.snapshot }}snapshot{{ else }}backup{{ end }}, restore]
          args:
            {{- if $restore.snapshot }}
            - {{ $restore.snapshot | quote }}
            {{- else }}
            - {{ printf "--from=%s" ($restore.place | default $backup.place | default "/backup/store") | quote }}
            - {{ if $restore.at }}{{ printf "--at=%s" $restore.at | quote }}{{ else }}--revision={{ int64 $restore.revision }}{{ end }}
            {{- end }}
            - --data-dir={{ include "etched.dataDir" $ }}
            - --name={{ $name }}
            - --initial-advertise-peer-urls={{ splitList "=" $member | last }}
            - --initial-cluster={{ $members }}
            - --initial-cluster-token={{ include "etched.token" $ }}
            {{- /* For a single member, `backup restore` counts the default from the backup's highest revision. */}}
            {{- if or $restore.snapshot (contains "," $members) (ne $bump 1000000000) }}
            - --bump-revision={{ $bump }}
            {{- end }}
            {{- if $bump }}
            - --mark-compacted
            {{- end }}
            {{- with $restore.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with $backup.extraEnvVars }}
          env: {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with $restore.existingSecret | default $backup.existingSecret }}
          envFrom:
            - secretRef: {name: {{ . }}}
          {{- end }}
          # A restore needs as much memory as a member does at startup.
          resources: {{- toYaml $.Values.resources | nindent 12 }}
          securityContext: {{- toYaml $.Values.containerSecurityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: tmp, mountPath: /tmp}
            {{- if $restore.volume }}
            - {name: source, mountPath: /restore, readOnly: true}
            {{- end }}
            {{- if $fromOwnVolume }}
            - {name: backup, mountPath: /backup, readOnly: true}
            {{- end }}
            {{- with $backup.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $name }}}
        - name: tmp
          emptyDir: {}
        {{- with $restore.volume }}{{ merge (dict "name" "source") . | list | toYaml | nindent 8 }}{{ end }}
        {{- if $fromOwnVolume }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ include "etched.fullname" $ }}-backup}
        {{- end }}
        {{- with $backup.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
{{- if not (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s" $name)) }}
---
# A StatefulSet with no pods creates no claims. It later adopts this claim, which is kept when the Jobs are deleted.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}
  {{- $keep := dict "helm.sh/resource-policy" "keep" "argocd.argoproj.io/sync-options" "Prune=false,Delete=false" }}
  {{- include "etched.metadata" (dict "root" $ "annotations" $keep) | nindent 2 }}
spec: {{- include "etched.claim" $ | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
