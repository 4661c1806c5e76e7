{{/*
Restoring the whole cluster takes two steps:

  restore.run=true   stops the members and the backup; a Job writes a new data directory to each member's volume
  restore.run=false  starts the members with the new directories

The data directory name and the cluster token both include `restore.name`. The old directories are left untouched.
*/}}

{{- define "etched.restoreName" -}}
{{ (.Values.restore | default dict).name | default "" }}
{{- end -}}

{{/* The name of the restore during its first step; otherwise empty. */}}
{{- define "etched.restoring" -}}
{{ if (.Values.restore | default dict).run }}{{ include "etched.restoreName" . }}{{ end }}
{{- end -}}

{{- define "etched.dataDir" -}}
/var/lib/etcd/data{{ with include "etched.restoreName" . }}-{{ . }}{{ end }}
{{- end -}}

{{/* A new token gives the restored cluster a new ID, so members with old data cannot connect to it. */}}
{{- define "etched.token" -}}
{{ .Release.Namespace }}/{{ include "etched.fullname" . }}{{ with include "etched.restoreName" . }}/{{ . }}{{ end }}
{{- end -}}

{{/*
The name of one member's restore Job, at most 63 characters long. Takes a list of the root context and the member's
ordinal.
*/}}
{{- define "etched.restoreJob" -}}
{{- $root := index . 0 -}}
{{ include "etched.fullname" $root | trunc 35 | trimSuffix "-" }}-restore-{{ include "etched.restoreName" $root }}-{{ index . 1 }}
{{- end -}}

{{/* Fails if the values do not specify what to restore. This must be detected before the first step stops the cluster. */}}
{{- define "etched.checkRestoreValues" -}}
{{- $restore := .Values.restore | default dict -}}
{{- $moment := or $restore.at $restore.revision -}}
{{- /* An existing cluster may still have these values from an abandoned restore. A new cluster would start empty. */ -}}
{{- $isNew := (include "etched.found" . | fromYaml).members | empty -}}
{{- if and (not $restore.name) (or $restore.run (and $isNew (or $restore.snapshot $restore.place $restore.volume $moment))) -}}
{{- fail "restore.name: a restore needs a name. See \"Restore\" in the chart's README." -}}
{{- end -}}
{{- if $restore.name -}}
{{- if not .Values.persistence.enabled -}}
{{- fail "restore.name: a restore needs persistence.enabled=true." -}}
{{- end -}}
{{- if eq (.Values.initialClusterState | default "") "new" -}}
{{- fail "initialClusterState: `new` is not allowed for a restored cluster. Members without data would bootstrap an empty cluster." -}}
{{- end -}}
{{- range .Values.extraEnvVars -}}
{{- if has .name (list "ETCD_DATA_DIR" "ETCD_WAL_DIR") -}}
{{- printf "extraEnvVars: a restore chooses its own data directory. Remove %s." .name | fail -}}
{{- end -}}
{{- end -}}
{{- range .Values.extraArgs -}}
{{- if regexMatch "^--?wal-dir" . -}}
{{- fail "extraArgs: a restore chooses its own data directory. Remove --wal-dir." -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and $restore.run $restore.snapshot -}}
{{- if not $restore.volume -}}
{{- fail "restore.snapshot: this value needs restore.volume, the volume that contains the file." -}}
{{- end -}}
{{- if or $restore.place $moment -}}
{{- fail "restore.snapshot: restore.place, restore.at and restore.revision apply only to a backup. Remove either these values or restore.snapshot." -}}
{{- end -}}
{{- else if $restore.run -}}
{{- if not (or $restore.place .Values.backup.enabled .Values.backup.place) -}}
{{- fail "restore.run: there is nothing to restore from. Set restore.snapshot or restore.place." -}}
{{- end -}}
{{- if and (hasPrefix "/" ($restore.place | default "")) (not $restore.volume) -}}
{{- fail "restore.place: a directory needs restore.volume, the volume that contains it." -}}
{{- end -}}
{{- if or (not $moment) (and $restore.at $restore.revision) -}}
{{- fail "restore.run: set either restore.at or restore.revision, so that all members get the same data." -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Fails if the members would start with the wrong data, or with an incomplete restore. */}}
{{- define "etched.checkRestore" -}}
{{- $found := include "etched.found" . | fromYaml -}}
{{- $name := include "etched.restoreName" . -}}
{{- if not $found.members -}}
{{- else if include "etched.restoring" . -}}
{{- if eq $name $found.restored -}}
{{- printf "restore.name: the cluster already uses the data from the restore %q. Use a different name for a new restore." $name | fail -}}
{{- end -}}
{{- if ne (len $found.members) (int .Values.replicaCount) -}}
{{- printf "replicaCount: a restore cannot change this number. Use %d." (len $found.members) | fail -}}
{{- end -}}
{{- else if and $name (eq $name $found.restoring) -}}
{{- range until (int .Values.replicaCount) -}}
{{- $job := include "etched.restoreJob" (list $ .) -}}
{{- if not (dig "status" "succeeded" 0 (lookup "batch/v1" "Job" $.Release.Namespace $job)) -}}
{{- printf "restore.run: the Job %s has not succeeded. Wait for it, or read its log. To return to the old data, see \"Restore\" in the chart's README." $job | fail -}}
{{- end -}}
{{- end -}}
{{- else if ne $name $found.restored -}}
{{- printf "restore.name: the members have their data under the name %q, and would start with different data. Keep this name, or begin a restore with restore.run=true." $found.restored | fail -}}
{{- end -}}
{{- end -}}
