# See docs/how-to/kubernetes.md.

# An image built from deploy/container/Containerfile. The default is that of the release, which is
# gossipcache with the chart's appVersion as its tag.
image: ""
imagePullSecrets: []

# An existing Secret with the cluster secret under the key `secret`. The default is to generate one.
clusterSecret: ""
# To join another cluster instead, a Secret with an invite token under the key `code`.
inviteSecret: ""

port: 7101
# The maximum size of the store on each machine.
quota: 100GiB
# Nodes prefer to download within their zone.
zone: ""
# How long a stopping pod may take to hand off its records and last copies.
drainTimeoutSeconds: 300
# Host directories for the store and for the socket that other pods connect to.
dataDirectory: /var/lib/gossipcache
socketDirectory: /run/gossipcache

gateway:
  port: 7811
  # An existing Secret with a token file under the key `tokens`. The default is to generate one.
  # For `containerd`, it also needs one of those tokens under the key `read-token`.
  tokenSecret: ""
  # A Secret of the type kubernetes.io/tls. Without it, the gateway serves plain HTTP.
  tlsSecret: ""
  # The origins that the gateway reads through, such as https://huggingface.co, [docker.io] and
  # [https://s3.eu-west-1.amazonaws.com/bucket].
  hubOrigin: ""
  ociOrigins: []
  s3Origins: []
  # A Secret of the type kubernetes.io/dockerconfigjson, with logins for `ociOrigins`.
  ociAuthSecret: ""

containerd:
  # Whether each machine pulls the images of `gateway.ociOrigins` through its own gateway.
  enabled: false
  # The host directory that is containerd's `config_path`.
  configPath: /etc/containerd/certs.d

# Prometheus metrics.
metrics:
  enabled: false
  port: 7812

# More environment variables, such as GOSSIPCACHE_LOG_LEVEL: debug.
env: {}
# A Secret whose keys become environment variables, such as AWS_SECRET_ACCESS_KEY.
envSecret: ""

resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    # Enough for about a million entries; see docs/how-to/operate-cluster.md.
    memory: 6Gi
nodeSelector: {}
tolerations: []
