"""Run this build on other machines over SSH or Slurm, and exchange `messages` with it.

`launcher` starts `gossipcache remote` on a host. Our end of the login is a `connection`, and the
host's end is a `channel`. Both use the `codec`. If the host lacks this build, `install` first
copies a `bundle` there. Until then the host has only `sh`, in which `shell` runs the files in
`scripts/`.
"""
