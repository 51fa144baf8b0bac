"""Cluster administration: policy, enrollment, invites and health checks.

Start with `policy_sync`, which distributes the signed cluster policy. `admin` implements the
`gossipcache cluster` commands on top of it, `enrollment` admits joining nodes, and `health_checks`
serves `gossipcache doctor`. `standby` replaces missing schedulers, `forget` removes lost machines,
and `recovery` replaces the signing key. `status` describes this node, and `overview` collects that
from all members. Membership itself lives in `gossipcache.dht.membership`.
"""
