{{/* The name of every object begins with this, and every member is named after its pod. */}}
{{- define "understudy.name" -}}
{{ .Values.fullnameOverride | default (list .Release.Name .Values.nameOverride | compact | join "-") }}
{{- end }}

{{/* Two databases in one release differ in one of the overrides, and so in their selectors. */}}
{{- define "understudy.selector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default "understudy" | quote }}
app.kubernetes.io/instance: {{ .Values.fullnameOverride | default .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes with data and the witness, but no pod of a hook. */}}
{{- define "understudy.memberSelector" -}}
{{ include "understudy.selector" . }}
understudy/member: "true"
{{- end }}

{{/* Takes the root and the suffix of the name. It ends with the labels, so more of them may follow. */}}
{{- define "understudy.metadata" -}}
{{- $root := first . -}}
name: {{ print (include "understudy.name" $root) (last .) | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "understudy.selector" $root | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end }}

{{- define "understudy.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The headless Service. Each pod has a name below it. */}}
{{- define "understudy.nodesHost" -}}
{{ include "understudy.name" . }}-nodes.{{ include "understudy.domain" . }}
{{- end }}

{{/* The names of the members, separated by spaces. */}}
{{- define "understudy.members" -}}
{{- range $number := until (int .Values.replicas) }}{{ if $number }} {{ end }}{{ include "understudy.name" $ }}-{{ $number }}{{ end }}
{{- if .Values.witness.enabled }} {{ include "understudy.name" . }}-witness-0{{ end }}
{{- end }}

{{/* The setting initial_cluster. It has all members, so that no empty pod creates a cluster alone. */}}
{{- define "understudy.peers" -}}
{{- $peers := list }}
{{- range include "understudy.members" . | splitList " " }}
{{- $peers = append $peers (printf "%s=%s.%s:7500" . . (include "understudy.nodesHost" $)) }}
{{- end }}
{{- join "," $peers }}
{{- end }}

{{/* The DNS names of a certificate. They do not depend on the number of pods. */}}
{{- define "understudy.hosts" -}}
- localhost
- "*.{{ include "understudy.nodesHost" . }}"
{{- range $service := list "" "-etcd" "-console" }}
{{- $namespace := print "." $.Release.Namespace }}
{{- range list "" $namespace (print $namespace ".svc") (print "." (include "understudy.domain" $)) }}
- {{ print (include "understudy.name" $) $service . | quote }}
{{- end }}
{{- end }}
{{- range .Values.tls.extraHosts }}
- {{ quote . }}
{{- end }}
{{- end }}

{{- define "understudy.memberSecret" -}}
{{ .Values.tls.memberSecret | default (print (include "understudy.name" .) "-tls") }}
{{- end }}

{{/* Empty if the ports of clients show the certificate of the members. */}}
{{- define "understudy.publicSecret" -}}
{{ if .Values.tls.publicIssuerRef }}{{ include "understudy.name" . }}-public-tls{{ else }}{{ .Values.tls.publicSecret }}{{ end }}
{{- end }}

{{/* The Secret whose ca.crt clients trust. */}}
{{- define "understudy.trustSecret" -}}
{{ include "understudy.publicSecret" . | default (include "understudy.memberSecret" .) }}
{{- end }}

{{/* The same for others than the chart's pods. If the chart makes the CA, this Secret has no key that opens anything. */}}
{{- define "understudy.clientCaSecret" -}}
{{- if or (include "understudy.publicSecret" .) (eq .Values.tls.source "secret") }}
{{- include "understudy.trustSecret" . }}
{{- else }}
{{- include "understudy.name" . }}-trust
{{- end }}
{{- end }}

{{- define "understudy.adminSecret" -}}
{{ (include "understudy.users" . | fromYaml).admin.secret }}
{{- end }}

{{/* All users, each with `roles` and `secret`. If the chart makes the Secret, `suffix` is the end of its name. */}}
{{- define "understudy.users" -}}
{{- $users := dict }}
{{- if .Values.auth.enabled }}
{{- $users = deepCopy (.Values.auth.users | default dict) }}
{{- $_ := set $users "admin" (dict "roles" (list "admin") "secret" .Values.auth.adminSecret) }}
{{- if .Values.monitoring.serviceMonitor }}
{{- $users = merge $users (dict "prometheus" (dict "roles" (list "monitor"))) }}
{{- end }}
{{- end }}

{{- range $name, $user := $users }}
{{- if not $user.secret }}
{{- $_ := set $user "suffix" (print "-user-" (regexReplaceAll "[_.@]" $name "-")) }}
{{- $_ = set $user "secret" (print (include "understudy.name" $) $user.suffix) }}
{{- end }}
{{- end }}
{{- toYaml $users }}
{{- end }}
