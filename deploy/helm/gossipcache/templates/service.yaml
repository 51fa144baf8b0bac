# Nodes discover each other through this name, which resolves to every pod.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "gossipcache.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "gossipcache.labels" . | nindent 4 }}
  ports:
    - { name: tcp, port: {{ .Values.port }}, protocol: TCP }
    - { name: udp, port: {{ .Values.port }}, protocol: UDP }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-gateway
  labels: {{- include "gossipcache.labels" . | nindent 4 }}
spec:
  {{- if not .Values.gateway.tlsSecret }}
  # Unencrypted tokens and content must not leave the client's machine.
  internalTrafficPolicy: Local
  {{- end }}
  selector: {{- include "gossipcache.labels" . | nindent 4 }}
  ports:
    - { name: gateway, port: {{ .Values.gateway.port }}, protocol: TCP }
