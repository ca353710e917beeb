{{- /* Takes what understudy.scriptPod takes, and the events. A Job that has failed stays, for its log. */}}
{{- define "understudy.job" -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "understudy.metadata" (list .root (print "-" .script)) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ .events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: {{ .retries }}
  activeDeadlineSeconds: {{ .seconds }}
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "understudy.selector" .root | nindent 8 }}
    spec:
      {{- include "understudy.scriptPod" . | nindent 6 }}
{{- end }}

{{- /* A rollback runs the hooks as they were rendered at the time, so the pod itself reads what is installed. */}}
{{- define "understudy.prepareEnv" -}}
- {name: RELEASE, value: {{ quote .Release.Name }}}
- {name: SETTINGS, value: {{ include "understudy.clusterSettingNames" . | quote }}}
- {name: SETTINGS_TOML, value: {{ include "understudy.settingsToCheck" . | replace "$" "$$" | toJson }}}
- name: OLD_MEMBERS
  valueFrom: {configMapKeyRef: {name: {{ quote .Release.Name }}, key: members, optional: true}}
- name: OLD_SETTINGS
  valueFrom: {configMapKeyRef: {name: {{ quote .Release.Name }}, key: cluster-settings, optional: true}}
{{- end }}

{{- define "understudy.configureEnv" -}}
{{- $users := include "understudy.users" . | fromYaml -}}
- {name: USERS, value: {{ keys $users | sortAlpha | join " " | quote }}}
- {name: GRANTS, value: "{{ range $name, $user := $users }}{{ range $user.roles }}{{ $name }}:{{ . }} {{ end }}{{ end }}"}
{{- end }}

{{- define "understudy.passwordFiles" -}}
{{- range $name, $user := include "understudy.users" . | fromYaml }}
- secret:
    name: {{ $user.secret | default (print $.Release.Name "-user-" $name) }}
    items: [{key: password, path: passwords/{{ $name }}}]
{{- end }}
{{- end }}

{{- $settings := list }}
{{- range $name, $value := include "understudy.clusterSettings" . | fromYaml }}
{{- $settings = append $settings (print $name "=" $value) }}
{{- end -}}

{{ include "understudy.job" (dict
  "root" .
  "script" "prepare"
  "events" "pre-upgrade,pre-rollback"
  "retries" 1
  "seconds" 300
  "env" (include "understudy.prepareEnv" .)
  "optionalSecrets" true
) }}
---
{{ include "understudy.job" (dict
  "root" .
  "script" "configure"
  "events" "post-install,post-upgrade,post-rollback"
  "retries" 4
  "seconds" 86400
  "args" $settings
  "env" (include "understudy.configureEnv" .)
  "files" (include "understudy.passwordFiles" .)
) }}
---
apiVersion: v1
kind: Pod
metadata:
  {{- include "understudy.metadata" (list . "-test") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- $service := printf "- {name: SERVICE, value: '%s.%s:7400'}" .Release.Name (include "understudy.domain" .) }}
  {{- include "understudy.scriptPod" (dict "root" . "script" "test" "env" $service) | nindent 2 }}
