# Restrict cluster traffic to gossipcache pods. Anyone may reach the metrics, and the gateway, which
# requires a token.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "gossipcache.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "gossipcache.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: gossipcache
      ports:
        - { port: {{ .Values.port }}, protocol: TCP }
        - { port: {{ .Values.port }}, protocol: UDP }
    - ports:
        - { port: {{ .Values.gateway.port }}, protocol: TCP }
        {{- if .Values.metrics.enabled }}
        - { port: {{ .Values.metrics.port }}, protocol: TCP }
        {{- end }}
