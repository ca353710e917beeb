apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "understudy.metadata" (list . "") | nindent 2 }}
data:
  # Only an empty node needs this list. It is not in the template of the pods, so scaling restarts nobody.
  {{- if not (.Values.standbyOf).url }}
  peers: {{ include "understudy.peers" . | quote }}
  {{- end }}
  understudy.toml: |
    {{- include "understudy.toml" (include "understudy.serverSettings" .) | trim | nindent 4 }}
    {{- with (.Values.recovery).survivor }}
    survivor = {{ toJson . }}
    {{- end }}
    {{- with .Values.restore }}
    {{- range $name, $value := dict "restore_from" .url "system_id" .systemId "restore_to_time" .toTime "restore_to_name" .toName "restore_intent" .intent "restore_allow_data_loss" .allowDataLoss }}
    {{- if $value }}
    {{ $name }} = {{ toJson $value }}
    {{- end }}
    {{- end }}
    {{- end }}

    [cluster]
    {{- include "understudy.toml" (include "understudy.clusterSettings" .) | trim | nindent 4 }}
    {{- if and .Values.restore.url (not .Values.backup.url) }}
    # The copy must not archive into the repository of the original.
    archive_url = ""
    {{- end }}
  # A Job of another revision does nothing.
  revision: {{ include "understudy.revision" . | quote }}
  # The next upgrade compares its values with these.
  members: {{ include "understudy.members" . | quote }}
  cluster-settings: {{ include "understudy.clusterSettingNames" . | quote }}
  permanent-values: {{ include "understudy.permanentValues" . | quote }}
  selector: {{ include "understudy.selectorText" (include "understudy.selector" . | fromYaml) | quote }}
  survivor: recovery.survivor={{ (.Values.recovery).survivor | default "" }}
  storage: {{ toJson .Values.storage | quote }}
  {{- if .Values.witness.enabled }}
  witness-storage: {{ quote .Values.witness.storageSize }}
  {{- end }}
  pod-checksum: {{ include "understudy.podChecksum" . | quote }}
  chart: {{ quote .Chart.Name }}
