{{- /* Each Secret is a hook that runs once. As a part of the release, it would get an earlier password from a rollback. */}}
{{- if .Values.auth.enabled }}
{{- range $name, $user := set (include "understudy.users" . | fromYaml) "admin" (dict "secret" .Values.auth.adminSecret) }}
{{- if not (or $user.secret (lookup "v1" "Secret" $.Release.Namespace (print $.Release.Name "-user-" $name))) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "understudy.metadata" (list $ (print "-user-" $name)) | nindent 2 }}
  annotations:
    # Uninstalling leaves a hook in place. The volumes outlive the release, and so do the users in them.
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
type: kubernetes.io/basic-auth
data:
  username: {{ b64enc $name | quote }}
  password: {{ randAlphaNum 32 | b64enc | quote }}
{{- end }}
{{- end }}
{{- end }}
