{{- /* `helm test`: every member has caught up, and a write through the Service can be read. */}}
{{- $name := include "understudy.name" . }}
{{- $service := printf "--endpoints=%s.%s:7400" $name (include "understudy.domain" .) }}
{{- $key := print "helm-test/" $name }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ quote .Release.Namespace }}
  {{- include "understudy.toolMetadata" (list . $hook) | nindent 2 }}
spec:
  {{- include "understudy.clientPod" (dict "root" .) | nindent 2 }}
  {{- if (.Values.standbyOf).url }}
  containers:
    {{- include "understudy.command" (list . "ping" $service "--timeout=1min") | nindent 4 }}
  {{- else }}
  initContainers:
    {{- include "understudy.command" (list . "ping" "--settled" "--timeout=1min") | nindent 4 }}
    {{- include "understudy.command" (list . "put" $key "written" "--ttl=1min" $service "--timeout=1min") | nindent 4 }}
  containers:
    {{- include "understudy.command" (list . "get" $key $service "--timeout=30s") | nindent 4 }}
  {{- end }}
