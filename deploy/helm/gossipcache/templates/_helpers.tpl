{{- define "gossipcache.labels" -}}
app.kubernetes.io/name: gossipcache
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "gossipcache.clusterSecret" -}}
{{ .Values.clusterSecret | default (printf "%s-cluster" .Release.Name) }}
{{- end }}

{{- define "gossipcache.tokenSecret" -}}
{{ .Values.gateway.tokenSecret | default (printf "%s-gateway" .Release.Name) }}
{{- end }}

{{- define "gossipcache.securityContext" -}}
# The hostPath directories are owned by root.
runAsUser: 0
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
seccompProfile: { type: RuntimeDefault }
{{- end }}
