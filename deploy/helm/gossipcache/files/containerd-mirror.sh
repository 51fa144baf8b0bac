# Make the gateway containerd's mirror for the registries in the arguments, until SIGTERM.
set -eu
umask 077  # The files contain a token.
marker="# Written by the gossipcache Helm chart."

remove_mirrors() {
    for file in */hosts.toml; do
        if grep -qsxF "$marker" "$file"; then
            rm "$file"
            # An empty directory would hide containerd's _default.
            rmdir --ignore-fail-on-non-empty "${file%/*}"
        fi
    done
}

trap remove_mirrors EXIT
trap 'exit 0' TERM
remove_mirrors  # The machine may have crashed.
for origin in "$@"; do
    case $origin in *://*) ;; *) origin=https://$origin ;; esac
    origin=${origin%/}
    registry=${origin#*://}
    [ "$registry" != docker.io ] || origin=https://registry-1.docker.io
    if [ -e "$registry/hosts.toml" ]; then
        echo "cannot mirror $registry: $registry/hosts.toml already exists" >&2
        continue
    fi
    mkdir -p "$registry"
    # The certificate, if any, does not name the machine's address.
    cat > "$registry/hosts.new" <<END
$marker
server = "$origin"

[host."$GATEWAY_URL"]
capabilities = ["pull", "resolve"]
skip_verify = $GATEWAY_HAS_TLS

[host."$GATEWAY_URL".header]
Authorization = "Bearer $GATEWAY_TOKEN"
END
    mv "$registry/hosts.new" "$registry/hosts.toml"
done
sleep infinity &
wait
