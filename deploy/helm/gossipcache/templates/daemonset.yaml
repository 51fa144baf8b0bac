{{- $gateway := .Values.gateway }}
{{- if and .Values.containerd.enabled (not $gateway.ociOrigins) }}
{{- fail "containerd.enabled requires gateway.ociOrigins" }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "gossipcache.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "gossipcache.labels" . | nindent 6 }}
  # Let a restarted node announce its files before the next one looks for other copies of its own.
  minReadySeconds: 10
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 1
  template:
    metadata:
      labels: {{- include "gossipcache.labels" . | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: gossipcache
        # Otherwise the autoscaler removes an empty machine without stopping the pod.
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "true"
        {{- if .Values.metrics.enabled }}
        prometheus.io/scrape: "true"
        prometheus.io/port: {{ .Values.metrics.port | quote }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      # Their variables, such as GOSSIPCACHE_GATEWAY_PORT, look like settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add .Values.drainTimeoutSeconds 15 }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - { key: gossipcache, operator: NotIn, values: [disabled] }
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: gossipcache
          image: {{ .Values.image | default (printf "gossipcache:%s" .Chart.AppVersion) }}
          args:
            - node
            - run
            - --name=$(NODE_NAME)
            - --listen=0.0.0.0:{{ .Values.port }}
            - --advertise=$(POD_IP):{{ .Values.port }}
            {{- if .Values.inviteSecret }}
            - --invite=/run/secrets/cluster/code
            {{- else }}
            - --cluster-secret=/run/secrets/cluster/secret
            {{- end }}
            - --join=dns:{{ .Release.Name }}:{{ .Values.port }}
            - --drain-timeout={{ .Values.drainTimeoutSeconds }}s
            - --shared-socket=/run/gossipcache/control.sock
            - --quota={{ .Values.quota }}
            - --gateway=0.0.0.0:{{ $gateway.port }}
            - --gateway-tokens=/run/secrets/gateway/tokens
            {{- if $gateway.tlsSecret }}
            - --gateway-cert=/run/secrets/tls/tls.crt
            - --gateway-key=/run/secrets/tls/tls.key
            {{- else }}
            - --insecure-plaintext
            {{- end }}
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
            # The default, /var/tmp, is on the read-only root file system.
            - { name: TMPDIR, value: /tmp }
            {{- with $gateway.hubOrigin }}
            - { name: GOSSIPCACHE_GATEWAY_HUB_ORIGIN, value: {{ quote . }} }
            {{- end }}
            {{- with $gateway.ociOrigins }}
            - { name: GOSSIPCACHE_GATEWAY_OCI_ORIGINS, value: {{ join "," . | quote }} }
            {{- end }}
            {{- if $gateway.ociAuthSecret }}
            - { name: GOSSIPCACHE_GATEWAY_OCI_AUTH_FILE, value: /run/secrets/oci/.dockerconfigjson }
            {{- end }}
            {{- with $gateway.s3Origins }}
            - { name: GOSSIPCACHE_GATEWAY_S3_ORIGINS, value: {{ join "," . | quote }} }
            {{- end }}
            {{- range $name, $value := .Values.env }}
            - { name: {{ quote $name }}, value: {{ quote $value }} }
            {{- end }}
          {{- with .Values.envSecret }}
          envFrom:
            - secretRef: { name: {{ . }} }
          {{- end }}
          ports:
            - { name: tcp, containerPort: {{ .Values.port }}, protocol: TCP }
            - { name: udp, containerPort: {{ .Values.port }}, protocol: UDP }
            - name: gateway
              containerPort: {{ $gateway.port }}
              protocol: TCP
              {{- if .Values.containerd.enabled }}
              hostPort: {{ $gateway.port }}
              {{- end }}
            {{- if .Values.metrics.enabled }}
            - { name: metrics, containerPort: {{ .Values.metrics.port }}, protocol: TCP }
            {{- end }}
          startupProbe:
            tcpSocket: { port: gateway }
            failureThreshold: 150
            periodSeconds: 2
          readinessProbe:
            exec: { command: [gossipcache, node, ready] }
            timeoutSeconds: 10
            periodSeconds: 10
          livenessProbe:
            # Unlike `status`, this neither measures the disk nor waits for other nodes.
            exec: { command: [gossipcache, members] }
            timeoutSeconds: 10
            periodSeconds: 60
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- include "gossipcache.securityContext" . | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/gossipcache }
            - { name: socket, mountPath: /run/gossipcache }
            - { name: cluster, mountPath: /run/secrets/cluster, readOnly: true }
            - { name: tokens, mountPath: /run/secrets/gateway, readOnly: true }
            {{- if $gateway.tlsSecret }}
            - { name: tls, mountPath: /run/secrets/tls, readOnly: true }
            {{- end }}
            {{- if $gateway.ociAuthSecret }}
            - { name: oci, mountPath: /run/secrets/oci, readOnly: true }
            {{- end }}
            - { name: scratch, mountPath: /tmp }
        {{- if .Values.containerd.enabled }}
        - name: containerd-mirror
          image: {{ .Values.image | default (printf "gossipcache:%s" .Chart.AppVersion) }}
          command: [sh, -c, {{ .Files.Get "files/containerd-mirror.sh" | toJson }}, containerd-mirror]
          args: {{ toJson $gateway.ociOrigins }}
          workingDir: /run/certs.d
          env:
            - name: HOST_IP
              valueFrom: { fieldRef: { fieldPath: status.hostIP } }
            - name: GATEWAY_URL
              value: {{ ternary "http" "https" (empty $gateway.tlsSecret) }}://$(HOST_IP):{{ $gateway.port }}
            - { name: GATEWAY_HAS_TLS, value: {{ not (empty $gateway.tlsSecret) | quote }} }
            - name: GATEWAY_TOKEN
              valueFrom:
                secretKeyRef: { name: {{ include "gossipcache.tokenSecret" . }}, key: read-token }
          resources:
            requests: { cpu: 1m, memory: 8Mi }
            limits: { memory: 32Mi }
          securityContext: {{- include "gossipcache.securityContext" . | nindent 12 }}
          volumeMounts:
            - { name: containerd, mountPath: /run/certs.d }
        {{- end }}
      volumes:
        - name: data
          hostPath: { path: {{ .Values.dataDirectory }}, type: DirectoryOrCreate }
        - name: socket
          hostPath: { path: {{ .Values.socketDirectory }}, type: DirectoryOrCreate }
        - name: cluster
          secret:
            secretName: {{ .Values.inviteSecret | default (include "gossipcache.clusterSecret" .) }}
            defaultMode: 0400
        - name: tokens
          secret: { secretName: {{ include "gossipcache.tokenSecret" . }}, defaultMode: 0400 }
        {{- with $gateway.tlsSecret }}
        - name: tls
          secret: { secretName: {{ . }}, defaultMode: 0400 }
        {{- end }}
        {{- with $gateway.ociAuthSecret }}
        - name: oci
          secret: { secretName: {{ . }}, defaultMode: 0400 }
        {{- end }}
        {{- if .Values.containerd.enabled }}
        - name: containerd
          hostPath: { path: {{ .Values.containerd.configPath }}, type: DirectoryOrCreate }
        {{- end }}
        - name: scratch
          emptyDir: {}
