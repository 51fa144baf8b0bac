#!/bin/sh
# End the ssh that runs this script to get an answer. It runs on the user's machine.
#
# If we only failed, ssh would try empty passwords, and those can lock the account.

# A notice or a confirmation sets this variable, and sends nothing to the host.
[ -n "$SSH_ASKPASS_PROMPT" ] && exit 1
echo "Permission denied (a jump host needs an answer)." >&2
kill "$PPID"
exit 1
