#!/bin/sh
# `bin/python` in a copy that has its own interpreter.
root=${0%/*}/..
read -r loader glibc_minor <"$root/libc/version"

# The newer glibc runs the code of both machines, including the host's name service modules.
version=$(getconf GNU_LIBC_VERSION 2>/dev/null)
if [ "${version#*.}" -ge "$glibc_minor" ] 2>/dev/null; then
    for host_loader in "/lib64/$loader" "/lib/$loader"; do
        if [ -x "$host_loader" ]; then
            exec "$host_loader" --library-path "$root/lib" "$root/libexec/python" "$@"
        fi
    done
fi
exec "$root/libc/$loader" --library-path "$root/libc:$root/lib" "$root/libexec/python" "$@"
