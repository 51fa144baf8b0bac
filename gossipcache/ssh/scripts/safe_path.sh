# shellcheck shell=sh
# Functions that tell whether only this user and root can change what a path runs.
# The caller has turned off globbing with `set -f`.

uid=$(PATH=/usr/bin:/bin:$PATH id -u)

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

# Arguments: paths. A name with a newline only adds lines that have to pass too.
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

# Argument: a path. Prints its first unsafe component, or that of a symlink's target, to stderr.
is_safe_path() (
    PATH=/usr/bin:/bin:$PATH
    case $1 in
        /*) entry=$1 ;;
        *) entry=$PWD/$1 ;;
    esac
    set --
    while [ "$entry" ]; do
        set -- "$@" "$entry"
        entry=${entry%/*}
    done
    # Every login waits for this, so we check them one by one only to name the culprit.
    if ! are_safe_entries "$@" 2>/dev/null; then
        for entry; do
            are_safe_entries "$entry" || break
        done
        echo "$entry" >&2
        exit 1
    fi
    for entry; do
        if [ -L "$entry" ] && [ -e "$entry" ]; then
            target=$(readlink "$entry")
            case $target in
                /*) ;;
                *) target=${entry%/*}/$target ;;
            esac
            is_safe_path "$target" || exit
        fi
    done
)

# Argument: the path of an executable.
# A script runs what its first line names. That may be `env python3`, or a shell that starts the
# virtualenv's Python.
is_safe_program() {
    is_safe_path "$1" || return
    shebang=$(sed -n '1s/^#.//p;q' "$1" 2>/dev/null)
    for word in $shebang "$(command -v "${1%/*}/python")"; do
        case $word in
            /*) ;;
            *) word=$(command -v -- "$word") || continue ;;
        esac
        is_safe_path "$word" || return
    done
}
