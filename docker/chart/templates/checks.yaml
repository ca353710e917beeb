{{- /* Refuses combinations of values. The schema checks each value alone, and could not say what to do about these. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" .Release.Name) }}
{{- fail "the name of the release becomes part of host names: begin it with a letter, and use no dot and at most 40 characters" }}
{{- end }}

{{- with .Values }}
{{- if and (eq (int .replicas) 2) (not .witness.enabled) }}
{{- fail "two members stop writes when either one restarts: set replicas=3, or witness.enabled=true" }}
{{- end }}
{{- if and .witness.enabled (mod .replicas 2) }}
{{- fail "a witness helps only an even number of replicas: set replicas=2, or witness.enabled=false" }}
{{- end }}

{{- if and .auth.enabled (not .tls.enabled) }}
{{- fail "without TLS, anybody can bypass users through the peer port: set tls.enabled=true, or auth.enabled=false" }}
{{- end }}
{{- if and (or .auth.users .auth.adminSecret) (not .auth.enabled) }}
{{- fail "auth.users and auth.adminSecret need auth.enabled=true" }}
{{- end }}
{{- if hasKey .auth.users "admin" }}
{{- fail "the user admin always exists: remove it from auth.users, and give its password with auth.adminSecret" }}
{{- end }}

{{- if ne (eq .tls.source "secret") (not (empty .tls.memberSecret)) }}
{{- fail "tls.source=secret and tls.memberSecret need each other: set both or neither" }}
{{- end }}
{{- if and .tls.publicSecret .tls.publicIssuerRef }}
{{- fail "set only one of tls.publicSecret and tls.publicIssuerRef" }}
{{- end }}
{{- if and (or .tls.memberSecret .tls.publicSecret .tls.publicIssuerRef .tls.userCaSecret) (not .tls.enabled) }}
{{- fail "certificates need tls.enabled=true" }}
{{- end }}

{{- if and (or .restore.systemId .restore.toTime .restore.toName) (not .restore.url) }}
{{- fail "a restore needs restore.url" }}
{{- end }}
{{- if and .restore.toTime .restore.toName }}
{{- fail "set only one of restore.toTime and restore.toName" }}
{{- end }}
{{- if and .monitoring.alerts (not .monitoring.serviceMonitor) }}
{{- fail "the alerts select the metrics of the ServiceMonitor: set monitoring.serviceMonitor=true" }}
{{- end }}

{{- $perPod := list "name" "advertise" "peer_advertise" "etcd_listen" "memory" "witness" }}
{{- $creation := list "initial_cluster" "join" "restore_from" "system_id" "restore_to_time" "restore_to_name" }}
{{- range concat $perPod $creation (include "understudy.fixedSettings" $ | fromYaml | keys) }}
{{- if hasKey $.Values.serverSettings . }}
{{- fail (printf "the chart derives %s from other values: remove it from serverSettings" .) }}
{{- end }}
{{- end }}
{{- range list "archive_url" "backup_schedule" "backup_keep" }}
{{- if hasKey $.Values.clusterSettings . }}
{{- fail (printf "remove %s from clusterSettings, and use backup.url, backup.schedule and backup.keep" .) }}
{{- end }}
{{- end }}
{{- end }}

{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace .Release.Name | dig "data" "permanent-values" "" }}
{{- if and $installed (ne $installed (include "understudy.permanentValues" .)) }}
{{- fail (printf "an upgrade must keep %s; to change them, restore a backup as a new release" $installed) }}
{{- end }}

{{- /* Kubernetes would refuse this too, but only after a hook has changed the members. */}}
{{- $installed = lookup "v1" "ConfigMap" .Release.Namespace .Release.Name | dig "data" "storage" "" }}
{{- if and $installed (lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name) (ne $installed (toJson .Values.storage)) }}
{{- fail (printf "a StatefulSet must keep its storage, %s; to enlarge the volumes, edit their PersistentVolumeClaims" $installed) }}
{{- end }}
