{{- /* An upgrade keeps the CA. It also keeps the certificate, unless its hosts have changed. */}}
{{- if and .Values.tls.enabled (eq .Values.tls.source "helm") }}
{{- $name := include "understudy.name" . }}
{{- $days := 3650 }}
{{- $hosts := include "understudy.hosts" . | fromYamlArray }}
{{- $addresses := concat (list "127.0.0.1") .Values.tls.extraIPs }}

{{- $installedCa := lookup "v1" "Secret" .Release.Namespace (print $name "-ca") }}
{{- $installed := lookup "v1" "Secret" .Release.Namespace (print $name "-tls") }}
{{- $ca := "" }}
{{- if $installedCa }}
{{- $ca = buildCustomCert (get $installedCa.data "tls.crt") (get $installedCa.data "tls.key") }}
{{- else if $installed }}
{{- fail (printf "the Secret %s-ca is missing: bring it back, or delete %[1]s-tls too, for a new CA that all clients must get" $name) }}
{{- else }}
{{- $ca = genCA (print $name " members") $days }}
{{- end }}

{{- $checksum := list $hosts $addresses $ca.Cert | toJson | sha256sum }}
{{- $files := $installed.data }}
{{- if ne $checksum (dig "metadata" "annotations" "understudy/hosts-checksum" "" $installed) }}
{{- $new := genSignedCert (print $name " member") $addresses $hosts $days $ca }}
{{- $files = dict "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- end -}}
# No pod gets the key in this Secret.
apiVersion: v1
kind: Secret
metadata:
  {{- include "understudy.metadata" (list . "-ca") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "understudy.metadata" (list . "-tls") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    understudy/hosts-checksum: {{ $checksum }}
type: kubernetes.io/tls
data:
  {{- toYaml $files | nindent 2 }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "understudy.metadata" (list . "-trust") | nindent 2 }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
{{- end }}
