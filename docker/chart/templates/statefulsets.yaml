{{- range $component := .Values.witness.enabled | ternary (list "data" "witness") (list "data") }}
{{- $witness := eq $component "witness" }}
{{- with $ }}
{{- $resources := $witness | ternary .Values.witness.resources .Values.resources }}
{{- $scheme := .Values.tls.enabled | ternary "HTTPS" "HTTP" }}
{{- $members := dict "matchLabels" (include "understudy.memberSelector" . | fromYaml) | toJson }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "understudy.metadata" (list . ($witness | ternary "-witness" "")) | nindent 2 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  # No pod is ready before a majority runs.
  podManagementPolicy: Parallel
  {{- if $witness }}
  replicas: 1
  # Two StatefulSets would roll at the same time, and take the majority away.
  updateStrategy: {type: OnDelete}
  {{- else }}
  replicas: {{ .Values.replicas }}
  minReadySeconds: {{ .Values.minReadySeconds }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "understudy.selector" . | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  template:
    metadata:
      labels:
        {{- include "understudy.memberSelector" . | nindent 8 }}
        app.kubernetes.io/component: {{ $component }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        understudy/settings-checksum: {{ include "understudy.serverSettings" . | sha256sum }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "understudy.pod" . | nindent 6 }}
      serviceAccountName: {{ quote .Release.Name }}
      # At SIGTERM, a primary hands its role over.
      terminationGracePeriodSeconds: 90
      affinity:
        podAntiAffinity:
          {{- if eq .Values.spread.hosts "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {{ $members }}}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {{ $members }}}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector: {{ $members }}
      containers:
        - name: understudy
          {{- include "understudy.container" . | nindent 10 }}
          args:
            - server
            - --config=/etc/understudy/understudy.toml
            - --name=$(POD)
            - --advertise=$(POD).{{ include "understudy.nodesHost" . }}:7400
            - --peer-advertise=$(POD).{{ include "understudy.nodesHost" . }}:7500
            - --initial-cluster=$(PEERS)
            - --memory={{ include "understudy.memory" $resources }}
            - {{ $witness | ternary "--witness" "--etcd-listen=0.0.0.0:2379" }}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: PEERS
              valueFrom: {configMapKeyRef: {name: {{ quote .Release.Name }}, key: peers}}
            - {name: UNDERSTUDY_ENDPOINTS, value: "localhost:7400"}
            {{- include "understudy.adminEnv" . | nindent 12 }}
            {{- with .Values.s3.region }}
            - {name: AWS_REGION, value: {{ quote . }}}
            {{- end }}
            {{- with .Values.s3.endpoint }}
            - {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with .Values.s3.secret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7500}
            - {name: http, containerPort: 7480}
            {{- if not $witness }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
          # Rolling updates and the disruption budget rely on this probe before they stop the next pod.
          readinessProbe:
            httpGet: {path: /settled, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 3
          livenessProbe:
            httpGet: {path: /liveness, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            {{- toYaml $resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/understudy}
            - {name: config, mountPath: /etc/understudy, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: config
          projected:
            defaultMode: 0440
            sources:
              - configMap:
                  name: {{ quote .Release.Name }}
                  items: [{key: understudy.toml, path: understudy.toml}]
              {{- include "understudy.adminFiles" (list . false) | nindent 14 }}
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
