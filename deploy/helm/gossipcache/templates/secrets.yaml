{{- if and .Values.clusterSecret .Values.inviteSecret }}
{{- fail "clusterSecret and inviteSecret cannot be combined" }}
{{- end }}
{{- if not (or .Values.clusterSecret .Values.inviteSecret) }}
{{- $name := include "gossipcache.clusterSecret" . }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "gossipcache.labels" . | nindent 4 }}
  annotations:
    # The data on the machines outlives the release, and belongs to this secret's cluster.
    helm.sh/resource-policy: keep
# `helm template` cannot look up the current value, and must not replace it.
immutable: true
data:
  {{- with lookup "v1" "Secret" .Release.Namespace $name }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  secret: {{ randAlphaNum 64 | b64enc }}
  {{- end }}
{{- end }}
{{- if not .Values.gateway.tokenSecret }}
{{- $name := include "gossipcache.tokenSecret" . }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "gossipcache.labels" . | nindent 4 }}
data:
  {{- with lookup "v1" "Secret" .Release.Namespace $name }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  {{- $read := randAlphaNum 40 }}
  {{- $write := randAlphaNum 40 }}
  read-token: {{ b64enc $read }}
  write-token: {{ b64enc $write }}
  tokens: {{ printf "read %s label=read\nwrite %s label=write\n" $read $write | b64enc }}
  {{- end }}
{{- end }}
