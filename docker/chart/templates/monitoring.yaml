{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "understudy.metadata" (list . "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "understudy.memberSelector" . | nindent 6 }}
  endpoints:
    - port: http
      interval: 15s
      relabelings:
        - {action: replace, replacement: understudy, targetLabel: job}
        # The address of a pod changes with each restart.
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ include "understudy.name" . }}.{{ include "understudy.domain" . }}
        ca:
          secret: {name: {{ include "understudy.clientCaSecret" . }}, key: ca.crt}
      {{- end }}
      {{- if .Values.auth.enabled }}
      {{- $secret := (include "understudy.users" . | fromYaml).prometheus.secret }}
      basicAuth:
        username: {name: {{ $secret }}, key: username}
        password: {name: {{ $secret }}, key: password}
      {{- end }}
{{- end }}

{{- if .Values.monitoring.alerts }}
{{- /* Each metric is narrowed to this release. Otherwise a healthy cluster would hide the outage of another one. */}}
{{- $service := print (include "understudy.name" .) "-nodes" }}
{{- $narrowed := printf "${1}{namespace=%q,service=%q,${3}}" .Release.Namespace $service }}
{{- $alerts := .Files.Get "alerts.yml" | fromYaml }}
{{- range $alerts.groups }}
{{- range .rules }}
{{- $_ := set . "expr" (regexReplaceAll `\b(understudy_\w+|up)\b(\{([^}]*)\})?` .expr $narrowed | replace ",}" "}") }}
{{- $_ = merge .labels (dict "namespace" $.Release.Namespace "service" $service) }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "understudy.metadata" (list . "") | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- toYaml $alerts | nindent 2 }}
{{- end }}
