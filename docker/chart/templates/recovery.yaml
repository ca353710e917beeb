{{- /* `understudy recover` needs the volume and the repository of a server that does not run. */}}
{{- if (.Values.recovery).stopped -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Values.recovery.survivor }}-recovery
  namespace: {{ quote .Release.Namespace }}
  {{- include "understudy.toolMetadata" (list . dict) | nindent 2 }}
spec:
  {{- include "understudy.pod" . | nindent 2 }}
  serviceAccountName: {{ .Values.serviceAccountName | default (include "understudy.name" .) | quote }}
  {{- with (.Values.affinity).nodeAffinity }}
  affinity: {nodeAffinity: {{ toJson . }}}
  {{- end }}
  containers:
    - name: understudy
      {{- include "understudy.container" . | nindent 6 }}
      command: [tini, --, sleep, infinity]
      {{- include "understudy.serverEnvironment" . | nindent 6 }}
      resources: {{ toJson .Values.resources }}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-{{ .Values.recovery.survivor }}}
    {{- include "understudy.serverVolumes" . | nindent 4 }}
{{- end }}
