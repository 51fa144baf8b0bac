# shellcheck shell=sh
# Take the script's first argument, which names this build's copy below the home directory.

# In a Slurm job with --export=NONE, srun passes on neither PATH nor HOME.
export HOME="${HOME:-$(eval echo "~$(id -un)")}"
# Hosts of different architectures may share the home directory.
# shellcheck disable=SC2034
build=$HOME/$1-$(uname -m)
shift
