{{- /* Refuses combinations of values. The schema checks each value alone, and could not say what to do about these. */}}
{{- $name := include "understudy.name" . }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,38}[a-z0-9])?$" $name) }}
{{- fail (printf "%s becomes part of host names: begin the release or fullnameOverride with a letter, and use no dot, no final dash, and at most 40 characters" $name) }}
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
{{- if and (or .auth.users .auth.roles .auth.adminSecret) (not .auth.enabled) }}
{{- fail "auth.users, auth.roles and auth.adminSecret need auth.enabled=true" }}
{{- end }}
{{- if hasKey (.auth.users | default dict) "admin" }}
{{- fail "the user admin always exists: remove it from auth.users, and give its password with auth.adminSecret" }}
{{- end }}
{{- $owners := dict }}
{{- range $user, $it := include "understudy.users" $ | fromYaml }}
{{- if and $it.suffix (hasKey $owners $it.secret) }}
{{- fail (printf "the users %s and %s would share the Secret %s: give one of them a `secret`" (get $owners $it.secret) $user $it.secret) }}
{{- else if $it.suffix }}
{{- $_ := set $owners $it.secret $user }}
{{- end }}
{{- end }}
{{- if and .serviceAccountName .serviceAccountAnnotations }}
{{- fail "the chart does not change an existing account: set only one of serviceAccountName and serviceAccountAnnotations" }}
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

{{- if and (or .restore.systemId .restore.toTime .restore.toName .restore.intent .restore.allowDataLoss) (not .restore.url) }}
{{- fail "a restore needs restore.url" }}
{{- end }}
{{- if and .restore.intent (.serverSettings).restore_intent }}
{{- fail "remove restore_intent from serverSettings, because restore.intent is set" }}
{{- end }}
{{- $intent := .restore.intent | default (.serverSettings).restore_intent }}
{{- if and $.Release.IsInstall .restore.url (not $intent) }}
{{- fail "set restore.intent: replace to fence the old cluster and take its place, or copy for a drill, which does not affect it" }}
{{- end }}
{{- if and (eq (toString $intent) "replace") (not .backup.url) }}
{{- fail "a cluster that replaces another one needs backup.url" }}
{{- end }}
{{- if and .restore.toTime .restore.toName }}
{{- fail "set only one of restore.toTime and restore.toName" }}
{{- end }}
{{- range list .backup.url .restore.url (.standbyOf).url | compact }}
{{- if and (hasPrefix "file:" .) (not $.Values.extraVolumeMounts) }}
{{- fail (printf "%s must be on a volume that all pods share: add it to extraVolumes and extraVolumeMounts" .) }}
{{- end }}
{{- end }}

{{- if and (.standbyOf).systemId (not (.standbyOf).url) }}
{{- fail "standbyOf.systemId needs standbyOf.url" }}
{{- end }}
{{- if and (.standbyOf).url (or (ne (int .replicas) 1) .restore.url (.recovery).survivor) }}
{{- fail "the standby of an archive is one server: set replicas=1, and neither restore nor recovery" }}
{{- end }}
{{- $withData := without (include "understudy.members" $ | splitList " ") (print $name "-witness-0") }}
{{- if and (.recovery).stopped (not (has .recovery.survivor $withData)) }}
{{- fail (printf "set recovery.survivor to one of %s" (join ", " $withData)) }}
{{- end }}

{{- if and .monitoring.alerts (not .monitoring.serviceMonitor) }}
{{- fail "the alerts select the metrics of the ServiceMonitor: set monitoring.serviceMonitor=true" }}
{{- end }}

{{- $perPod := list "name" "advertise" "peer_advertise" "etcd_listen" "memory" "witness" }}
{{- $creation := list "initial_cluster" "join" "survivor" "standby_of" "restore_from" "system_id" "restore_to_time" "restore_to_name" "restore_allow_data_loss" }}
{{- range concat $perPod $creation (include "understudy.fixedSettings" $ | fromYaml | keys) }}
{{- if hasKey ($.Values.serverSettings | default dict) . }}
{{- fail (printf "the chart derives %s from other values: remove it from serverSettings" .) }}
{{- end }}
{{- end }}
{{- range list "archive_url" "backup_schedule" "backup_keep" }}
{{- if hasKey ($.Values.clusterSettings | default dict) . }}
{{- fail (printf "remove %s from clusterSettings, and use backup.url, backup.schedule and backup.keep" .) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The Job `prepare` has the same guards, for tools in which `lookup` finds nothing. */}}
{{- $configMap := lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- $installed := dig "data" dict $configMap }}
{{- if and $installed.members (not $installed.selector) }}
{{- $_ := set $installed "selector" (include "understudy.selectorText" $configMap.metadata.labels) }}
{{- end }}
{{- range $key, $guard := include "understudy.keptValues" . | fromYaml }}
{{- if ne (dig $key $guard.value $installed) $guard.value }}
{{- fail (printf "an upgrade must keep %s; %s" (get $installed $key) $guard.advice) }}
{{- end }}
{{- end }}

{{- if and .Release.IsUpgrade (not $installed.members) }}
{{- range (lookup "v1" "ConfigMap" .Release.Namespace "").items }}
{{- $isOfRelease := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" .) $.Release.Name }}
{{- if and $isOfRelease (dig "data" "permanent-values" "" .) (eq (dig "data" "chart" "understudy" .) $.Chart.Name) }}
{{- fail (printf "renaming %s to %s would start an empty cluster: keep nameOverride and fullnameOverride" .metadata.name $name) }}
{{- end }}
{{- end }}
{{- end }}
