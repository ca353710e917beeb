{{- define "understudy.certificateSpec" -}}
privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
ipAddresses: {{ concat (list "127.0.0.1") .Values.tls.extraIPs | toJson }}
dnsNames:
  {{- include "understudy.hosts" . | nindent 2 }}
{{- end }}

{{- /* Every certificate of the members' CA counts as a member's, so the release has an issuer of its own. */}}
{{- if and .Values.tls.enabled (eq .Values.tls.source "cert-manager") }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "understudy.metadata" (list . "-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "understudy.metadata" (list . "-ca") | nindent 2 }}
spec:
  secretName: {{ include "understudy.name" . }}-ca
  issuerRef: {name: {{ include "understudy.name" . }}-self-signed}
  commonName: {{ include "understudy.name" . }} members
  isCA: true
  duration: 87600h
  # With the same key, the certificates from before and after a renewal accept each other.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "understudy.metadata" (list . "-members") | nindent 2 }}
spec:
  ca: {secretName: {{ include "understudy.name" . }}-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "understudy.metadata" (list . "-tls") | nindent 2 }}
spec:
  secretName: {{ include "understudy.memberSecret" . }}
  issuerRef: {name: {{ include "understudy.name" . }}-members}
  commonName: {{ include "understudy.name" . }} member
  usages: [digital signature, server auth, client auth]
  {{- include "understudy.certificateSpec" . | nindent 2 }}
---
# cert-manager hands out ca.crt only beside a certificate. No server or client accepts this one, because it is not for TLS.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "understudy.metadata" (list . "-trust") | nindent 2 }}
spec:
  secretName: {{ include "understudy.name" . }}-trust
  issuerRef: {name: {{ include "understudy.name" . }}-members}
  commonName: {{ include "understudy.name" . }} trust
  usages: [digital signature, timestamping]
  privateKey: {algorithm: ECDSA, size: 256}
{{- end }}

{{- if .Values.tls.publicIssuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "understudy.metadata" (list . "-public-tls") | nindent 2 }}
spec:
  secretName: {{ include "understudy.publicSecret" . }}
  issuerRef: {{ toJson .Values.tls.publicIssuerRef }}
  commonName: {{ include "understudy.name" . | quote }}
  usages: [digital signature, server auth]
  {{- include "understudy.certificateSpec" . | nindent 2 }}
{{- end }}
