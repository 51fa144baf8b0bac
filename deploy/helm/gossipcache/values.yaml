# The image that deploy/container/Containerfile makes.
image: gossipcache:latest
# A secret whose key `code` has the output of `gossipcache cluster invite`; see docs/how-to/kubernetes.md.
inviteSecret: gossipcache-invite
port: 7101
# What the cache may take of each machine's disk.
quota: 100GiB
# Machines fetch within their zone if they can.
zone: ""
# On each machine: the cache, and the socket by which other pods use it.
dataFolder: /var/lib/gossipcache
socketFolder: /run/gossipcache
# For Prometheus; see docs/how-to/kubernetes.md.
metrics:
  enabled: false
  port: 7812
resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 1Gi
nodeSelector: {}
tolerations: []
