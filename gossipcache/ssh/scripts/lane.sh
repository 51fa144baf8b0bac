# shellcheck shell=sh
# Connect this login to a pipe of a `gossipcache remote` that is running; see ../lanes.py.
# The kernel lets only the same user open the descriptors of a process.
#
# Arguments: two that other scripts need, "push" or "pull", and the fields of `LanePipes`: the boot
# id, the process, the descriptor and the inode of the pipe, and the descriptor of the exit pipe.
direction=$3 boot_id=$4 pipe=/proc/$5/fd/$6 inode=$7 exit_pipe=/proc/$5/fd/$8

# One name may lead to several machines, or to a new container for each login.
[ "$(cat /proc/sys/kernel/random/boot_id)" = "$boot_id" ] || exit
[ "$(readlink "$pipe")" = "pipe:[$inode]" ] || exit
if [ "$direction" = push ]; then
    exec 3<&0 4>"$pipe" 5<"$exit_pipe"
else
    exec 3<"$pipe" 4>&1 5<"$exit_pipe"
fi
echo gossipcache-lane

cat <&3 >&4 &
copier=$!
# Nothing is written to the exit pipe, so this waits for the process. On a dead link, cat would not.
{ read -r _ <&5; kill $copier; } &
watcher=$!
wait $copier
status=$?
kill $watcher
exit $status
