# An image built from deploy/container/Containerfile.
image: gossipcache:latest
# A secret with an invite token under the key `code`; see docs/how-to/kubernetes.md.
inviteSecret: gossipcache-invite
port: 7101
# The maximum size of the store on each machine.
quota: 100GiB
# Nodes prefer to download within their zone.
zone: ""
# Host directories for the store and for the socket that other pods connect to.
dataFolder: /var/lib/gossipcache
socketFolder: /run/gossipcache
# Prometheus metrics; see docs/how-to/kubernetes.md.
metrics:
  enabled: false
  port: 7812
resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    # A million entries peaked at 5.3 GiB; see docs/how-to/limit-resources.md.
    memory: 6Gi
nodeSelector: {}
tolerations: []
