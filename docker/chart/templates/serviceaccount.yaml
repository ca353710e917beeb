{{- if not .Values.serviceAccountName -}}
# It has no permissions in Kubernetes. Its annotations can give the servers an identity in a cloud.
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "understudy.metadata" (list . "") | nindent 2 }}
  {{- with .Values.serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
