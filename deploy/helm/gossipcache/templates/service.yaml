# New nodes discover the cluster through this name, which resolves to every node.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels:
    app.kubernetes.io/name: gossipcache
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: gossipcache
  ports:
    - { name: tcp, port: {{ .Values.port }}, protocol: TCP }
    - { name: udp, port: {{ .Values.port }}, protocol: UDP }
