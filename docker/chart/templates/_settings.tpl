{{/* The server settings that all pods share, and whose change restarts them. */}}
{{- define "understudy.serverSettings" -}}
{{- $defaults := dict "auto_replace" true "allow_shell_commands" false "creation_wait" "5s" }}
{{- $settings := mergeOverwrite $defaults (.Values.serverSettings | default dict) (include "understudy.fixedSettings" . | fromYaml) }}
{{- if (.Values.standbyOf).url }}
{{- $settings = set (omit $settings "auto_join" "auto_replace" "creation_wait") "standby_of" .Values.standbyOf.url }}
{{- with .Values.standbyOf.systemId }}
{{- $_ := set $settings "system_id" . }}
{{- end }}
{{- end }}
{{- toYaml $settings }}
{{- end }}

{{- define "understudy.fixedSettings" -}}
# The root of a volume belongs to root, and may have lost+found.
data_dir: /var/lib/understudy/data
listen: 0.0.0.0:7400
peer_listen: 0.0.0.0:7500
http_listen: 0.0.0.0:7480
auto_join: true
{{- if .Values.tls.enabled }}
tls_cert: /etc/understudy/member/tls.crt
tls_key: /etc/understudy/member/tls.key
tls_member_ca: /etc/understudy/member/ca.crt
{{- if include "understudy.publicSecret" . }}
tls_public_cert: /etc/understudy/public/tls.crt
tls_public_key: /etc/understudy/public/tls.key
{{- end }}
{{- if .Values.tls.userCaSecret }}
tls_ca: /etc/understudy/users/ca.crt
{{- end }}
{{- end }}
{{- if .Values.auth.enabled }}
initial_admin: admin
initial_admin_password_file: /etc/understudy/passwords/admin
{{- end }}
{{- if include "understudy.encryptionSecret" . }}
archive_key_file: /etc/understudy/archive/key.txt
{{- end }}
{{- end }}

{{/* `helm upgrade --reuse-values` from an older chart lacks the newer values, so the templates read those in parentheses. */}}
{{- define "understudy.encryptionSecret" -}}
{{ (.Values.encryption).secret | default "" }}
{{- end }}

{{- define "understudy.clusterSettings" -}}
{{- $settings := dict }}
{{- range $name, $value := .Values.clusterSettings }}
{{- /* Helm reads a number as a float, and would print a large one with an exponent. */}}
{{- $_ := set $settings $name (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- with .Values.backup }}
{{- if .url }}
{{- $settings = merge $settings (dict "archive_url" .url "backup_schedule" .schedule "backup_keep" (toJson .keep)) }}
{{- end }}
{{- end }}
{{- if include "understudy.encryptionSecret" . }}
{{- $settings = merge $settings (dict "archive_encryption" "on") }}
{{- end }}
{{- toYaml $settings }}
{{- end }}

{{/* Takes a map of settings as YAML. */}}
{{- define "understudy.toml" -}}
{{- range $name, $value := fromYaml . }}
{{ $name }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{/* The settings that a hook checks. It has no certificates. Four lines stand for the arguments of a pod. */}}
{{- define "understudy.settingsToCheck" -}}
{{- $settings := include "understudy.serverSettings" . | fromYaml }}
{{- $settings = omit $settings "tls_cert" "tls_key" "tls_member_ca" "tls_public_cert" "tls_public_key" "tls_ca" }}
{{- include "understudy.toml" (toYaml $settings) | trim }}
{{- if not (.Values.standbyOf).url }}
initial_cluster = "pod=localhost:7500"
{{- end }}
advertise = "localhost:7400"
etcd_listen = "0.0.0.0:2379"
memory = {{ include "understudy.memory" .Values.resources | quote }}

[cluster]
{{- include "understudy.toml" (include "understudy.clusterSettings" .) }}
{{- end }}

{{- define "understudy.clusterSettingNames" -}}
{{ include "understudy.clusterSettings" . | fromYaml | keys | sortAlpha | join " " }}
{{- end }}

{{/* The values that a rolling update cannot change, because old and new pods would refuse each other. */}}
{{- define "understudy.permanentValues" -}}
tls.enabled={{ .Values.tls.enabled }} tls.source={{ .Values.tls.source }} auth.enabled={{ .Values.auth.enabled }} clusterDomain={{ .Values.clusterDomain }}
{{- end }}

{{/* Takes `resources`. A quarter of the limit is left for the page cache, and for what exceeds the server's plan. */}}
{{- define "understudy.memory" -}}
{{- $units := dict "M" 1e6 "G" 1e9 "T" 1e12 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- $unit := regexFind "[A-Za-z]+" .limits.memory }}
{{- $mebibytes := div (mulf (trimSuffix $unit .limits.memory) (get $units $unit) | int64) 1048576 }}
{{- if lt $mebibytes 512 }}
{{- fail (printf "resources.limits.memory is %s, but a server needs at least 512Mi" .limits.memory) }}
{{- end }}
{{- div (mul $mebibytes 3) 4 }}MiB
{{- end }}
