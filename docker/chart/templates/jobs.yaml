{{- /* The spec of a Job that runs `understudy apply`. Takes root, wanted, and optionally flags and texts, which are more files. */}}
{{- define "understudy.applySpec" -}}
{{- /* The files are annotations of the pod, because a hook may run before the ConfigMap of its revision exists. */}}
{{- $annotations := dict }}
{{- $items := list }}
{{- range $file, $text := set (.texts | default dict) "wanted.json" (toPrettyJson .wanted) }}
{{- $_ := set $annotations (print "understudy/" $file) $text }}
{{- $items = append $items (dict "path" $file "fieldRef" (dict "fieldPath" (printf "metadata.annotations['understudy/%s']" $file))) }}
{{- end }}

{{- /* A restore may take hours. Helm's --timeout decides how long Helm waits. */}}
{{- $flags := .flags | default (list "--timeout=24h") }}
{{- $prepares := has "--prepare" $flags }}
{{- $files := include ($prepares | ternary "understudy.installedSecrets" "understudy.passwordFiles") .root }}
{{- $files = printf "%s\n%s\n- downwardAPI: {items: %s}" (include "understudy.installedFiles" .root) $files (toJson $items) -}}
activeDeadlineSeconds: {{ $prepares | ternary 600 86400 }}
# The command waits for what can pass, so its refusal is final. A pod runs again if it is killed, or if it finds another revision,
# because its kubelet may be behind.
backoffLimit: 4
podFailurePolicy:
  rules:
    - {action: FailJob, onExitCodes: {containerName: apply, operator: In, values: [1, 2]}}
template:
  metadata:
    {{- include "understudy.toolMetadata" (list .root $annotations) | nindent 4 }}
  spec:
    {{- include "understudy.clientPod" (dict "root" .root "files" $files "prepares" $prepares) | nindent 4 }}
    containers:
      {{- include "understudy.command" (concat (list .root "apply" "/etc/understudy/wanted.json") $flags) | nindent 6 }}
{{- end }}

{{- /* Takes what understudy.applySpec takes, the suffix of the name, and the events. A Job that has failed stays, for its log. */}}
{{- define "understudy.hook" -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "understudy.metadata" (list .root .suffix) | nindent 2 }}
  annotations:
    helm.sh/hook: {{ .events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  ttlSecondsAfterFinished: 86400
  {{- include "understudy.applySpec" . | nindent 2 }}
{{- end }}

{{- $wanted := include "understudy.wanted" . | fromYaml }}
{{- $rollout := dict "adopt" true "revision" (dict "file" "installed/revision" "value" (include "understudy.revision" .)) }}
{{- $installed := merge (dict "members_file" "installed/members" "settings_file" "installed/cluster-settings") $rollout -}}

{{ include "understudy.hook" (dict
  "root" .
  "suffix" "-prepare"
  "events" "pre-upgrade"
  "flags" (list "--prepare" "--timeout=1min")
  "wanted" (set (deepCopy $wanted) "rollout" (merge (include "understudy.guards" . | fromYaml) $installed))
  "texts" (dict "understudy.toml" (include "understudy.settingsToCheck" .))
) }}
---
{{ include "understudy.hook" (dict
  "root" .
  "suffix" "-rollback"
  "events" "pre-rollback"
  "flags" (list "--prepare" "--best-effort" "--timeout=30s")
  "wanted" (set (deepCopy $wanted) "rollout" $installed)
) }}

{{- if not (or (.Values.standbyOf).url (.Values.recovery).stopped) }}
{{- /* A hook that Helm has given up on sees a later revision with a delay, and must not remove its members. Only an installation has no `prepare`. */}}
{{- if not .Release.IsInstall }}
{{- $_ := unset $wanted.members "remove" }}
{{- end }}
---
{{ include "understudy.hook" (dict
  "root" .
  "suffix" "-configure"
  "events" "post-install,post-upgrade,post-rollback"
  "wanted" (set (deepCopy $wanted) "rollout" $rollout)
) }}

{{- /*
With --wait, that hook runs only when all pods are ready, and a pod may need its user or its admission for that. So an ordinary Job
lets them in. It sets no setting, which may need the restarted servers. A Job cannot change, so each revision has a new name.
*/}}
{{- $admissions := set (omit $wanted "cluster") "members" (dict "names" $wanted.members.names "wait" false) }}
{{- $spec := include "understudy.applySpec" (dict "root" . "wanted" (set $admissions "rollout" $rollout)) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "understudy.metadata" (list . (print "-admit-" (print .Release.Revision ((.Values.recovery).survivor | default "") $spec | sha256sum | trunc 8))) | nindent 2 }}
spec:
  {{- $spec | nindent 2 }}
{{- end }}
