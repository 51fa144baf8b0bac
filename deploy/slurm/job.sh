#!/bin/bash
# Distribute a dataset to every machine of a job, peer to peer.
#
#   sbatch --nodes 16 deploy/slurm/job.sh TOKEN_FILE NAME [TAG]
#
# Create TOKEN_FILE with `gossipcache cluster invite --read-only -O`, on a shared file system. If the
# job publishes results, use `--write PREFIX` instead of `--read-only`.
set -euo pipefail
export code=$1 cid=$2 tag=${3:-}

# Slurm kills a job's processes when it ends, so each job runs its own nodes on local disk.
srun --ntasks-per-node=1 --kill-on-bad-exit=1 bash -euo pipefail -c '
    # Each machine removes its home at the end, so the name must be unique even on a shared /tmp.
    GOSSIPCACHE_HOME=$(mktemp -d "/tmp/gossipcache-$SLURM_JOB_ID.XXXXXX")
    export GOSSIPCACHE_HOME
    trap "gossipcache node stop -q || true; rm -rf $GOSSIPCACHE_HOME" EXIT
    gossipcache -q join "$code"
    gossipcache export -i "$cid" -t "$tag" -O "$GOSSIPCACHE_HOME/data" --link

    # Replace this with your program.
    ls -l "$GOSSIPCACHE_HOME/data"
'
