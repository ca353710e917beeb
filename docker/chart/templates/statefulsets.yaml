{{- range $component := .Values.witness.enabled | ternary (list "data" "witness") (list "data") }}
{{- $witness := eq $component "witness" }}
{{- with $ }}
{{- $stopped := (.Values.recovery).stopped | default false }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "understudy.metadata" (list . ($witness | ternary "-witness" "")) | nindent 2 }}
spec:
  serviceName: {{ include "understudy.name" . }}-nodes
  # No pod is ready before a majority runs.
  podManagementPolicy: Parallel
  {{- if $witness }}
  replicas: {{ $stopped | ternary 0 1 }}
  # Two StatefulSets would roll at the same time, and take the majority away.
  updateStrategy: {type: OnDelete}
  {{- else }}
  replicas: {{ $stopped | ternary 0 .Values.replicas }}
  minReadySeconds: {{ .Values.minReadySeconds }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "understudy.selector" . | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  template:
    {{- include "understudy.serverPod" (list . $component) | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $witness | ternary .Values.witness.storageSize .Values.storage.size }}
{{- end }}
{{- end }}
