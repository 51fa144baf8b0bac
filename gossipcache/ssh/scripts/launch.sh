# shellcheck shell=sh
# Run `gossipcache remote` from the first executable that is safe and has our build.
#
# Arguments: the copy (see environment.sh), the arguments of `remote` as one word, the user's
# --remote-command or nothing, and the path of the sender's own executable.
set -f
. ./environment.sh
. ./safe_path.sh

# connection.py explains these exit statuses. They matter only if the command has not answered.
broken=123
unsafe_builds=124
unsafe=125
other_build=126
not_found=127

remote_arguments=$1
installed=$build/bin/gossipcache
case $2 in
    "") set -- "$installed" "$3" gossipcache "$HOME/.local/bin/gossipcache" ;;
    \~/*) set -- "$HOME/${2#??}" ;;
    *) set -- "$2" ;;
esac

status=$not_found
for candidate; do
    path=$(command -v "$candidate") || continue
    status=$unsafe
    if ! is_safe_program "$path"; then
        # The later candidates may be the script of `cluster add`, which runs this one.
        [ "$path" = "$installed" ] && exit $unsafe_builds
        continue
    fi
    # An installation removes the copies that nobody has used for a while.
    [ "$path" = "$installed" ] && touch "$build" 2>/dev/null
    # shellcheck disable=SC2086
    "$path" remote $remote_arguments
    result=$?
    [ "$path" = "$installed" ] && exit $broken
    [ $result = 0 ] && exit
    # Another build reports a usage error before it reads stdin.
    if [ $result = 2 ]; then
        status=$other_build
        continue
    fi
    # If it starts at all, it may have read from stdin, which is then useless to the next one.
    "$path" --version </dev/null >/dev/null 2>&1 && exit 1
    status=$broken
done

# An installation comes next, and runs what it finds or creates there.
existing=$installed
until [ -e "$existing/" ] || [ "$existing" = "${existing%/*}" ]; do
    existing=${existing%/*}
done
is_safe_path "${existing:-/}" || exit $unsafe_builds
exit "$status"
