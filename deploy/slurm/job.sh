#!/bin/bash
# A job that reads one data set on all its machines, which get it from each other.
#
#   sbatch --nodes 16 deploy/slurm/job.sh CODE_FILE CID [TAG]
#
# CODE_FILE has the output of `gossipcache cluster invite --ttl none`. All machines must see it.
set -euo pipefail
export code=$1 cid=$2 tag=${3:-}

# Slurm ends all processes of a job with it. So the node runs in the job, on the local disk.
srun --ntasks-per-node=1 --kill-on-bad-exit=1 bash -euo pipefail -c '
    # Each machine removes its home at the end, so the name must be unique even on a shared /tmp.
    GOSSIPCACHE_HOME=$(mktemp -d "/tmp/gossipcache-$SLURM_JOB_ID.XXXXXX")
    export GOSSIPCACHE_HOME
    trap "gossipcache node stop -q || true; rm -rf $GOSSIPCACHE_HOME" EXIT
    gossipcache -q join "$code"
    gossipcache export -i "$cid" -t "$tag" -O "$GOSSIPCACHE_HOME/data" --link

    # Your program stands here.
    ls -l "$GOSSIPCACHE_HOME/data"
'
