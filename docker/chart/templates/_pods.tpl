{{/* What the pods of servers and of hooks share. They meet the Pod Security Standard "restricted". */}}
{{- define "understudy.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- /* With the default policy, each mount would open the private files of the data directory to the group. */}}
  {{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") "fsGroupChangePolicy" "OnRootMismatch" }}
  {{- mergeOverwrite $context (.Values.podSecurityContext | default dict) | toYaml | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $field, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "understudy.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* With these variables and files, the command line acts as the admin. */}}
{{- define "understudy.adminEnv" -}}
{{- if .Values.tls.enabled -}}
- {name: UNDERSTUDY_CLIENT_CA, value: /etc/understudy/ca.crt}
{{- end }}
{{- if .Values.auth.enabled }}
- {name: UNDERSTUDY_USER, value: admin}
- {name: UNDERSTUDY_PASSWORD_FILE, value: /etc/understudy/passwords/admin}
{{- end }}
{{- end }}

{{/* Takes the root, and whether the pod starts without the Secrets. */}}
{{- define "understudy.adminFiles" -}}
{{- $root := first . }}
{{- if $root.Values.tls.enabled -}}
- secret:
    name: {{ include "understudy.trustSecret" $root }}
    optional: {{ last . }}
    items: [{key: ca.crt, path: ca.crt}]
{{- end }}
{{- if $root.Values.auth.enabled }}
- secret:
    name: {{ include "understudy.adminSecret" $root }}
    optional: {{ last . }}
    items: [{key: password, path: passwords/admin}]
{{- end }}
{{- end }}

{{/* The spec of a pod that runs a file of scripts/. Takes root, script and env, and optionally args, files and optionalSecrets. */}}
{{- define "understudy.scriptPod" -}}
{{- $root := .root }}
{{- $endpoints := list }}
{{- range include "understudy.members" $root | splitList " " }}
{{- $endpoints = append $endpoints (printf "%s.%s:7400" . (include "understudy.nodesHost" $root)) }}
{{- end -}}
restartPolicy: Never
{{ include "understudy.pod" $root }}
containers:
  - name: {{ .script }}
    {{- include "understudy.container" $root | nindent 4 }}
    command: [tini, -g, --, sh, -euc]
    args:
      - |
        {{- $root.Files.Get (printf "scripts/%s.sh" .script) | trim | nindent 8 }}
      - {{ .script }}
      {{- range .args }}
      - {{ replace "$" "$$" . | quote }}
      {{- end }}
    env:
      - {name: UNDERSTUDY_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
      - {name: MEMBERS, value: {{ include "understudy.members" $root | quote }}}
      {{- include "understudy.adminEnv" $root | nindent 6 }}
      {{- .env | nindent 6 }}
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 256Mi}
    {{- if $root.Values.tls.enabled }}
    volumeMounts:
      - {name: config, mountPath: /etc/understudy, readOnly: true}
volumes:
  - name: config
    projected:
      defaultMode: 0440
      sources:
        {{- include "understudy.adminFiles" (list $root (.optionalSecrets | default false)) | nindent 8 }}
        {{- .files | default "" | nindent 8 }}
    {{- end }}
{{- end }}
