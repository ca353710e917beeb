{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "understudy.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "understudy.memberSelector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7500}]
      from:
        - podSelector:
            matchLabels:
              {{- include "understudy.memberSelector" . | nindent 14 }}
    - ports: [{port: 7400}, {port: 7480}, {port: 2379}]
      from:
        - podSelector:
            matchLabels:
              {{- include "understudy.selector" . | nindent 14 }}
        {{- with .Values.networkPolicy.clients }}{{ toYaml . | nindent 8 }}{{ end }}
{{- end }}
