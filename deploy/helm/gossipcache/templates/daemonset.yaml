apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  labels: &labels
    app.kubernetes.io/name: gossipcache
    app.kubernetes.io/instance: {{ .Release.Name }}
spec:
  selector:
    matchLabels: *labels
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 1
  template:
    metadata:
      labels: *labels
      {{- if .Values.metrics.enabled }}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: {{ .Values.metrics.port | quote }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      {{- with .Values.nodeSelector }}
      nodeSelector: {{ toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{ toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: gossipcache
          image: {{ .Values.image }}
          args:
            - node
            - run
            - --name=$(NODE_NAME)
            - --listen=0.0.0.0:{{ .Values.port }}
            - --advertise=$(POD_IP):{{ .Values.port }}
            - --invite=/etc/gossipcache/code
            - --join=dns:{{ .Release.Name }}:{{ .Values.port }}
            - --shared-socket=/run/gossipcache/control.sock
            - --quota={{ .Values.quota }}
            {{- with .Values.zone }}
            - --zone={{ . }}
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - --metrics=0.0.0.0:{{ .Values.metrics.port }}
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          ports:
            - { name: tcp, containerPort: {{ .Values.port }}, protocol: TCP }
            - { name: udp, containerPort: {{ .Values.port }}, protocol: UDP }
            {{- if .Values.metrics.enabled }}
            - { name: metrics, containerPort: {{ .Values.metrics.port }}, protocol: TCP }
            {{- end }}
          startupProbe:
            tcpSocket: { port: tcp }
            failureThreshold: 60
            periodSeconds: 2
          livenessProbe:
            exec: { command: [gossipcache, node, status, --json] }
            timeoutSeconds: 10
            periodSeconds: 60
          resources: {{ toYaml .Values.resources | nindent 12 }}
          securityContext:
            # The hostPath directories are owned by root.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
            seccompProfile: { type: RuntimeDefault }
          volumeMounts:
            - { name: data, mountPath: /var/lib/gossipcache }
            - { name: socket, mountPath: /run/gossipcache }
            - { name: invite, mountPath: /etc/gossipcache, readOnly: true }
            - { name: scratch, mountPath: /tmp }
      volumes:
        - name: data
          hostPath: { path: {{ .Values.dataFolder }}, type: DirectoryOrCreate }
        - name: socket
          hostPath: { path: {{ .Values.socketFolder }}, type: DirectoryOrCreate }
        - name: invite
          secret: { secretName: {{ .Values.inviteSecret }}, defaultMode: 0440 }
        - name: scratch
          emptyDir: {}
