# shellcheck shell=sh
# Take the script's first arguments: the user's --install-dir or nothing, and the path of this
# build's copy below that, which ends with the build's id.

# In a Slurm job with --export=NONE, srun passes on neither PATH nor HOME.
export HOME="${HOME:-$(eval echo "~$(id -un)")}"
case $1 in
    "")
        case $XDG_DATA_HOME in
            /*) install_dir=$XDG_DATA_HOME ;;
            *) install_dir=${HOME%/}/.local/share ;;
        esac
        ;;
    /*) install_dir=$1 ;;
    \~ | \~/*) install_dir=${HOME%/}${1#?} ;;
    *) install_dir=${HOME%/}/$1 ;;
esac
install_dir=${install_dir%/}/
case $install_dir in
    # Python would drop the preceding component, which is wrong if that is a symlink.
    */../*) install_dir=$(cd -P "${install_dir%/../*}/.." && pwd)/${install_dir##*/../} || exit ;;
esac
# Hosts of different architectures may share the directory.
# shellcheck disable=SC2034
build=$install_dir$2-$(uname -m) build_id=${2##*/}
shift 2
