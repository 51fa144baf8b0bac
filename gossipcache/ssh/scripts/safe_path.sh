# shellcheck shell=sh
# Functions that tell whether only this user and root can change what a path runs.
# The caller has turned off globbing with `set -f`.

uid=$(PATH=/usr/bin:/bin:$PATH id -u)
newline='
'

# Arguments: user id, group id.
# Many systems give each user a group of the same name, and a umask of 002.
is_private_group() {
    user=$(id -un "$1") || return
    case $(getent group "$2") in
        "$user":*: | "$user":*:"$user") ;;
        *) false ;;
    esac
}

# Arguments: the fields of `ls -ldn`, which start with mode, links, user id and group id.
is_safe_entry() {
    [ "$3" = 0 ] || [ "$3" = "$uid" ] || return
    case $1 in
        # A symlink has no mode, and a sticky directory protects our entries.
        l* | d????????[tT]*) ;;
        # With an ACL, the group's bits also stand for other users.
        ????????w* | ?????w????+) false ;;
        ?????w*) is_private_group "$3" "$4" ;;
    esac
}

# Arguments: paths without newlines.
are_safe_entries() {
    # If `ls` fails, the empty line is unsafe.
    { ls -ldn "$@" || echo; } | (
        while read -r line; do
            # Each field becomes an argument.
            # shellcheck disable=SC2086
            is_safe_entry $line || exit
        done
    )
}

# Argument: an absolute path. Adds its components to the lines of $entries, and those of the targets
# of its symlinks. Fails for a name that no line can hold. This changes the working directory.
collect_entries() {
    case $1 in
        *"$newline"*) echo "$1" >&2 && return 1 ;;
    esac
    while [ "$1" ]; do
        # As in sshd, the check ends at the home. Whoever can replace that can also log in as us.
        if [ "$1" = "$home" ] || [ "$1" = "$real_home" ]; then
            entries=$entries$real_home$newline
            return
        fi
        case $entries in
            *"$newline$1$newline"*) return 0 ;;
        esac
        entries=$entries$1$newline
        case $1 in
            # This may lead out of the home.
            */..) cd -P "$1" && collect_entries "$PWD" || return ;;
        esac
        if [ -L "$1" ] && [ -e "$1" ]; then
            target=$(readlink "$1")
            case $target in
                /*) collect_entries "$target" || return ;;
                *) collect_entries "${1%/*}/$target" || return ;;
            esac
        fi
        set -- "${1%/*}"
    done
}

# Arguments: paths. Prints the first unsafe component of one, or of a symlink's target, to stderr.
is_safe_path() (
    PATH=/usr/bin:/bin:$PATH
    entries=$newline
    start=$PWD home='' real_home=''
    cd -P "$HOME" 2>/dev/null && home=${HOME%/} real_home=$PWD
    for path; do
        case $path in
            /*) collect_entries "$path" || exit ;;
            *) collect_entries "$start/$path" || exit ;;
        esac
    done
    lines=$entries
    set --
    while lines=${lines#*"$newline"} && [ "$lines" ]; do
        set -- "$@" "${lines%%"$newline"*}"
    done
    # Every login waits for this, so we check them one by one only to name the culprit.
    are_safe_entries "$@" 2>/dev/null && exit
    for entry; do
        are_safe_entries "$entry" || break
    done
    echo "$entry" >&2
    exit 1
)

# Argument: the path of an executable.
# A script runs what its first line names. That may be `env python3`, or a shell that starts the
# virtualenv's Python.
is_safe_program() {
    shebang=$(sed -n '1s/^#.//p;q' "$1" 2>/dev/null)
    [ -x "${1%/*}/python" ] && set -- "$1" "${1%/*}/python"
    for word in $shebang; do
        case $word in
            /*) ;;
            *) word=$(command -v -- "$word") || continue ;;
        esac
        set -- "$@" "$word"
    done
    is_safe_path "$@"
}
