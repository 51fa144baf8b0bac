# shellcheck shell=sh
# Install the archive on stdin, and remove old copies. The end of stdin cancels the installation.
#
# Arguments: the copy (see environment.sh), the kind of archive (see install.py), and the
# architecture that it needs or nothing. The first line of stdin is the archive's size in bytes.
set -e
. ./environment.sh
kind=$1
architecture=$2
builds=${build%/*}
watcher='' setup=''

# This exit status tells install.py that another kind of archive may work.
unusable=102
# An exit status of setup.sh.
no_space=103

# These load the native libraries, which are what may fail on another machine. Zstandard is optional.
modules=gossipcache.sending.host.receiver
modules=$modules,gossipcache.protocol.signing,ssl,cryptography.x509
if [ "$kind" != runtime ]; then
    modules=$modules,numpy,gossipcache.daemon.background
fi

fail() {
    echo "$1" >&2
    exit 1
}

# Argument: a copy.
can_start() {
    "$1/bin/python" -I -c "import $modules"
}

# Argument: a copy. `remote` answers only if its files have their sizes.
is_intact() {
    "$1/bin/gossipcache" remote "$build_id" </dev/null | grep -q Hello && can_start "$1"
}

# Unlike `is_intact`, this gives the same answer on all hosts that share the copy.
has_its_sizes() (
    cd "$build" || exit
    sizes=$(cat packages/gossipcache-sizes packages/numpy/gossipcache-sizes)
    found=$(echo "$sizes" | cut -d ' ' -f 2- | tr '\n' '\0' | xargs -0 stat -c '%s %n')
    [ "$found" = "$sizes" ]
)

# After a power cut, a file may otherwise be there but empty. An old `sync` has no options.
sync_disk() {
    sync -f "$builds" 2>/dev/null || sync
}

# A node may start from the copy that the draft replaces, and `send` brings no NumPy.
keep_numpy() {
    for entry in "$build"/lib/* "$build"/libc/* "$build"/packages/numpy*; do
        target=$draft/new${entry#"$build"}
        [ -e "$target" ] || cp -R "$entry" "$target" || true
    done
    # The old copy may have had another version of Python.
    is_intact "$draft/new" && "$draft/new/bin/python" -I -c "import numpy" && return
    rm -rf "$draft"/new/packages/numpy*
}

# Argument: a copy. Lists the symlinks that protect it; see `system.build.protect_copy`.
list_users() {
    # shellcheck disable=SC2010
    ls -l "$builds" | grep -F -- "-> ${1##*/}"
}

# Moves the files of the draft into the copy, unless a host that shares it has been faster.
add_numpy() {
    # The package itself comes last, because its presence says that the rest is there.
    for entry in lib/* libc/* packages/numpy?* packages/numpy; do
        if [ -e "$entry" ]; then
            mv -T "$entry" "$build/$entry" || [ -e "$build/$entry" ] || return
        fi
    done
    can_start "$build" && return
    mv "$build/packages/numpy" "$draft"
    false
}

# Runs the draft's `setup` until it ends, or until the end of stdin says that the sender is gone.
run_setup() {
    # Our process group may hold the SSH server, or programs of the user's profile. `timeout` starts
    # a group of its own, and passes a signal on to all of it.
    timeout 3600 sh setup >&2 &
    setup=$!
    { read -r _ || kill $setup; } <&3 >/dev/null 2>&1 &
    watcher=$!
    result=0
    wait $setup || result=$?
    setup=
    stop_setup
    return $result
}

stop_setup() {
    # shellcheck disable=SC2086
    kill $watcher $setup 2>/dev/null || true
    watcher='' setup=''
}

if [ "$architecture" ] && [ "$architecture" != "$(uname -m)" ]; then
    echo "it is $(uname -m)" >&2
    exit $unusable
fi
case $builds in
    # It may be a mount point, or on a disk that is not mounted.
    "${HOME%/}"/*) [ -d "$HOME" ] || fail "the home directory $HOME does not exist" ;;
esac
umask go-w
mkdir -p "$builds"
# A host that shares the directory may have been faster.
if is_intact "$build" 2>/dev/null; then
    exit
fi

read -r size
draft=$(mktemp -d "$builds/draft-XXXXXX")
trap 'stop_setup; cd /; rm -rf "$draft"' EXIT
trap 'exit 1' HUP PIPE TERM
# A copy is private, because Python later adds bytecode to it under the user's umask.
mkdir -m 700 "$draft/new"
cd "$draft/new"
: >../probe
chmod u+x ../probe
../probe 2>/dev/null || fail "$builds does not allow programs to run"
# A link that dies during the upload does not close stdin.
if ! errors=$(timeout 3600 head -c "$size" | tar xzmof - 2>&1); then
    # The last complaint of tar is only a summary.
    fail "$(echo "$errors" | grep . | head -n 1)"
fi

exec 3<&0 </dev/null
if [ "$kind" = numpy ]; then
    sync_disk
    add_numpy || exit $unusable
    sync "$build"/lib "$build"/packages || true
    exit
fi
if [ "$kind" = source ]; then
    run_setup || case $? in
        "$no_space") exit 1 ;;
        *) exit $unusable ;;
    esac
fi
can_start "$draft/new" || exit $unusable
if [ "$kind" = runtime ] && [ -d "$build/packages/numpy" ]; then
    keep_numpy
fi
sync_disk

# Copies appear and disappear by a rename, so each is complete or absent.
cd "$builds"
if [ -e "$build" ] && ! is_intact "$build"; then
    if list_users "$build" | grep -qvF -- "-$(uname -n) ->" && has_its_sizes 2>/dev/null; then
        echo "$build does not start here, but another host uses it" >&2
        exit $unusable
    fi
    mv "$build" "$draft/broken"
fi
mv -T "$draft/new" "$build" || [ -d "$build" ]
sync "$builds" || true

# launch.sh touches the copy that it starts.
find . -mindepth 1 -maxdepth 1 -type d -mtime +7 | while read -r old; do
    case $old in
        ./draft-*) ;;
        *) [ -e "$old/packages/pyproject.toml" ] || continue ;;
    esac
    list_users "$old" || mv "$old" "$draft" || true
done
