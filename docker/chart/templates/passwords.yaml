{{- if .Values.auth.enabled }}
{{- range $name, $user := set (include "understudy.users" . | fromYaml) "admin" (dict "secret" .Values.auth.adminSecret) }}
{{- if not $user.secret }}
{{- $installed := lookup "v1" "Secret" $.Release.Namespace (print $.Release.Name "-user-" $name) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "understudy.metadata" (list $ (print "-user-" $name)) | nindent 2 }}
  annotations:
    # The volumes outlive the release, and so do the users in them.
    helm.sh/resource-policy: keep
type: kubernetes.io/basic-auth
data:
  username: {{ b64enc $name | quote }}
  password: {{ dig "data" "password" (randAlphaNum 32 | b64enc) $installed | quote }}
{{- end }}
{{- end }}
{{- end }}
