# Restrict cluster traffic to gossipcache pods. Any pod may scrape the metrics.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: gossipcache
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: gossipcache
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: gossipcache
      ports:
        - { port: {{ .Values.port }}, protocol: TCP }
        - { port: {{ .Values.port }}, protocol: UDP }
    {{- if .Values.metrics.enabled }}
    - ports:
        - { port: {{ .Values.metrics.port }}, protocol: TCP }
    {{- end }}
