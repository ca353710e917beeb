{{/* The template of a StatefulSet. Takes the root and the component. */}}
{{- define "understudy.serverPod" -}}
{{- $component := last . }}
{{- $witness := eq $component "witness" }}
{{- with first . }}
{{- $resources := $witness | ternary .Values.witness.resources .Values.resources }}
{{- $scheme := .Values.tls.enabled | ternary "HTTPS" "HTTP" }}
{{- $members := dict "matchLabels" (include "understudy.memberSelector" . | fromYaml) | toJson -}}
metadata:
  {{- $labels := set (include "understudy.memberSelector" . | fromYaml) "app.kubernetes.io/component" $component }}
  {{- $annotations := dict "understudy/settings-checksum" (include "understudy.serverSettings" . | sha256sum) }}
  labels: {{ merge $labels (.Values.podLabels | default dict) | toJson }}
  annotations: {{ merge $annotations (.Values.podAnnotations | default dict) | toJson }}
spec:
  {{- include "understudy.pod" . | nindent 2 }}
  serviceAccountName: {{ .Values.serviceAccountName | default (include "understudy.name" .) | quote }}
  # At SIGTERM, a primary hands its role over.
  terminationGracePeriodSeconds: 90
  affinity: {{ include "understudy.affinity" . }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
      labelSelector: {{ $members }}
  containers:
    - name: understudy
      {{- include "understudy.container" . | nindent 6 }}
      args:
        - server
        - --config=/etc/understudy/understudy.toml
        - --name=$(POD)
        - --advertise=$(POD).{{ include "understudy.nodesHost" . }}:7400
        - --peer-advertise=$(POD).{{ include "understudy.nodesHost" . }}:7500
        {{- if not (.Values.standbyOf).url }}
        - --initial-cluster=$(PEERS)
        {{- end }}
        - --memory={{ include "understudy.memory" $resources }}
        - {{ $witness | ternary "--witness" "--etcd-listen=0.0.0.0:2379" }}
      {{- include "understudy.serverEnvironment" . | nindent 6 }}
      ports:
        - {name: client, containerPort: 7400}
        - {name: peer, containerPort: 7500}
        - {name: http, containerPort: 7480}
        {{- if not $witness }}
        - {name: etcd, containerPort: 2379}
        {{- end }}
      # Rolling updates and the disruption budget rely on this probe before they stop the next pod.
      readinessProbe:
        httpGet: {path: {{ empty (.Values.standbyOf).url | ternary "/settled" "/readiness" }}, port: http, scheme: {{ $scheme }}}
        periodSeconds: 2
        timeoutSeconds: 3
        failureThreshold: 3
      livenessProbe:
        httpGet: {path: /liveness, port: http, scheme: {{ $scheme }}}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      resources:
        {{- toYaml $resources | nindent 8 }}
  volumes:
    {{- include "understudy.serverVolumes" . | nindent 4 }}
{{- end }}
{{- end }}

{{/* Changes exactly if an upgrade restarts pods. */}}
{{- define "understudy.podChecksum" -}}
{{ include "understudy.serverPod" (list . "data") | fromYaml | toJson | sha256sum }}
{{- end }}

{{/* The value `affinity`, with one more term that keeps the members apart. */}}
{{- define "understudy.affinity" -}}
{{- $members := dict "matchLabels" (include "understudy.memberSelector" . | fromYaml) }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $members }}
{{- if eq .Values.spread.hosts "preferred" }}
{{- $term = dict "weight" 100 "podAffinityTerm" $term }}
{{- end }}

{{- $affinity := deepCopy (.Values.affinity | default dict) }}
{{- $field := print .Values.spread.hosts "DuringSchedulingIgnoredDuringExecution" }}
{{- $terms := append (dig "podAntiAffinity" $field list $affinity) $term }}
{{- mergeOverwrite $affinity (dict "podAntiAffinity" (dict $field $terms)) | toJson }}
{{- end }}

{{/* The variables and mounts of a container that uses the data and the repository. */}}
{{- define "understudy.serverEnvironment" -}}
env:
  - name: POD
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  {{- if not (.Values.standbyOf).url }}
  - name: PEERS
    valueFrom: {configMapKeyRef: {name: {{ include "understudy.name" . | quote }}, key: peers}}
  {{- end }}
  - {name: UNDERSTUDY_ENDPOINTS, value: "localhost:7400"}
  {{- include "understudy.adminEnv" . | nindent 2 }}
  {{- if not .Values.auth.enabled }}
  - {name: UNDERSTUDY_ALLOW_OPEN, value: "true"}
  {{- end }}
  {{- with .Values.s3.region }}
  - {name: AWS_REGION, value: {{ quote . }}}
  {{- end }}
  {{- with .Values.s3.endpoint }}
  - {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
  {{- end }}
  {{- with .Values.extraEnv }}{{ toYaml . | nindent 2 }}{{ end }}
{{- if or .Values.s3.secret .Values.extraEnvFrom }}
envFrom:
  {{- with .Values.s3.secret }}
  - secretRef: {name: {{ quote . }}}
  {{- end }}
  {{- with .Values.extraEnvFrom }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}
volumeMounts:
  - {name: data, mountPath: /var/lib/understudy}
  - {name: config, mountPath: /etc/understudy, readOnly: true}
  - {name: tmp, mountPath: /tmp}
  {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{/* All volumes of such a container but that of the data. */}}
{{- define "understudy.serverVolumes" -}}
- {name: tmp, emptyDir: {}}
{{- with .Values.extraVolumes }}{{ toYaml . | nindent 0 }}{{ end }}
- name: config
  projected:
    defaultMode: 0440
    sources:
      - configMap:
          name: {{ include "understudy.name" . | quote }}
          items: [{key: understudy.toml, path: understudy.toml}]
      {{- include "understudy.adminFiles" (list . false) | nindent 6 }}
      {{- if .Values.tls.enabled }}
      - secret:
          name: {{ include "understudy.memberSecret" . }}
          items: [{key: tls.crt, path: member/tls.crt}, {key: tls.key, path: member/tls.key}, {key: ca.crt, path: member/ca.crt}]
      {{- end }}
      {{- with include "understudy.publicSecret" . }}
      - secret:
          name: {{ . }}
          items: [{key: tls.crt, path: public/tls.crt}, {key: tls.key, path: public/tls.key}]
      {{- end }}
      {{- with .Values.tls.userCaSecret }}
      - secret:
          name: {{ . }}
          items: [{key: ca.crt, path: users/ca.crt}]
      {{- end }}
      {{- with include "understudy.encryptionSecret" . }}
      - secret:
          name: {{ quote . }}
          items: [{key: key.txt, path: archive/key.txt}]
      {{- end }}
{{- end }}
