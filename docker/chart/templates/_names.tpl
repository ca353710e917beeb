{{/* Every object is named after the release, and every member after its pod. */}}

{{- define "understudy.selector" -}}
app.kubernetes.io/name: understudy
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selects the nodes with data and the witness, but no pod of a hook. */}}
{{- define "understudy.memberSelector" -}}
{{ include "understudy.selector" . }}
understudy/member: "true"
{{- end }}

{{/* Takes the root and the suffix of the name. It ends with the labels, so more of them may follow. */}}
{{- define "understudy.metadata" -}}
{{- $root := first . -}}
name: {{ print $root.Release.Name (last .) | quote }}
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
{{ .Release.Name }}-nodes.{{ include "understudy.domain" . }}
{{- end }}

{{/* The names of the members, separated by spaces. */}}
{{- define "understudy.members" -}}
{{- range $number := until (int .Values.replicas) }}{{ if $number }} {{ end }}{{ $.Release.Name }}-{{ $number }}{{ end }}
{{- if .Values.witness.enabled }} {{ .Release.Name }}-witness-0{{ end }}
{{- end }}

{{/* The DNS names of a certificate. They do not depend on the number of pods. */}}
{{- define "understudy.hosts" -}}
- localhost
- "*.{{ include "understudy.nodesHost" . }}"
{{- range $service := list "" "-etcd" "-console" }}
{{- $namespace := print "." $.Release.Namespace }}
{{- range list "" $namespace (print $namespace ".svc") (print "." (include "understudy.domain" $)) }}
- {{ print $.Release.Name $service . | quote }}
{{- end }}
{{- end }}
{{- range .Values.tls.extraHosts }}
- {{ quote . }}
{{- end }}
{{- end }}

{{- define "understudy.memberSecret" -}}
{{ .Values.tls.memberSecret | default (print .Release.Name "-tls") }}
{{- end }}

{{/* Empty if the ports of clients show the certificate of the members. */}}
{{- define "understudy.publicSecret" -}}
{{ if .Values.tls.publicIssuerRef }}{{ .Release.Name }}-public-tls{{ else }}{{ .Values.tls.publicSecret }}{{ end }}
{{- end }}

{{/* The Secret whose ca.crt clients trust. */}}
{{- define "understudy.trustSecret" -}}
{{ include "understudy.publicSecret" . | default (include "understudy.memberSecret" .) }}
{{- end }}

{{- define "understudy.adminSecret" -}}
{{ .Values.auth.adminSecret | default (print .Release.Name "-user-admin") }}
{{- end }}

{{/* The users besides the admin, in the form of auth.users. */}}
{{- define "understudy.users" -}}
{{- $users := deepCopy (.Values.auth.users | default dict) }}
{{- if and .Values.auth.enabled .Values.monitoring.serviceMonitor }}
{{- $users = merge $users (dict "prometheus" (dict "roles" (list "monitor"))) }}
{{- end }}
{{- toYaml $users }}
{{- end }}
