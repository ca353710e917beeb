{{- /* Each Secret is a hook that runs once. As a part of the release, it would get an earlier password from a rollback. */}}
{{- range $name, $user := include "understudy.users" . | fromYaml }}
{{- if and $user.suffix (not (lookup "v1" "Secret" $.Release.Namespace $user.secret)) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "understudy.metadata" (list $ $user.suffix) | nindent 2 }}
  annotations:
    # Uninstalling leaves a hook in place. The volumes outlive the release, and so do the users in them.
    helm.sh/hook: pre-install,pre-upgrade
    # The Job `prepare` comes first, and refuses to replace a password.
    helm.sh/hook-weight: "1"
type: kubernetes.io/basic-auth
data:
  username: {{ b64enc $name | quote }}
  password: {{ randAlphaNum 32 | b64enc | quote }}
{{- end }}
{{- end }}
