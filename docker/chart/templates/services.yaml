apiVersion: v1
kind: Service
metadata:
  {{- include "understudy.metadata" (list . "-nodes") | nindent 2 }}
    understudy/member: "true"
spec:
  clusterIP: None
  # A pod becomes ready only after the others have reached it by its name.
  publishNotReadyAddresses: true
  selector:
    {{- include "understudy.memberSelector" . | nindent 4 }}
  ports:
    - {name: client, port: 7400}
    - {name: peer, port: 7500}
    - {name: http, port: 7480}
{{- range $name, $port := dict "client" 7400 "etcd" 2379 "console" 7480 }}
{{- $service := get $.Values.services $name }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "understudy.metadata" (list $ (eq $name "client" | ternary "" (print "-" $name))) | nindent 2 }}
  {{- with $service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ $service.type }}
  {{- if eq $name "console" }}
  # Without a majority no pod is ready, and the console shows why.
  publishNotReadyAddresses: true
  {{- end }}
  selector:
    {{- include "understudy.selector" $ | nindent 4 }}
    app.kubernetes.io/component: data
  ports:
    - {name: {{ $name }}, port: {{ $port }}}
{{- end }}
