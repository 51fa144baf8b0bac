#!/bin/sh
# Turn the working directory, a copy that has only our package, into a virtualenv.
set -e
export PATH="$PATH:$HOME/.local/bin" UV_NO_WRAP=1
set -- --quiet --only-binary :all: --requirement requirements.txt --constraint constraints.txt

is_usable='import sys, ensurepip; sys.exit(sys.version_info < (3, 11))'
if command -v uv; then
    uv venv --no-project --allow-existing --python '>=3.11' .
    uv pip install --python bin/python "$@"
else
    # RHEL and Ubuntu keep `python3` old, and install later versions beside it. The newest is the
    # most likely to have wheels for our versions.
    for python in python3.14 python3.13 python3.12 python3 python3.11 ''; do
        if [ -z "$python" ]; then
            echo 'it has neither uv nor Python 3.11 or newer with venv'
            exit 1
        fi
        "$python" -I -c "$is_usable" 2>/dev/null && break
    done
    "$python" -I -m venv .
    if ! log=$(bin/python -I -m pip install --disable-pip-version-check --no-compile "$@" 2>&1); then
        # The last line of pip is only a link to its manual.
        echo "$(bin/python --version): $(echo "$log" | grep -m 1 ^ERROR)"
        exit 1
    fi
fi
echo ../../../packages >"$(echo lib/python*/site-packages)/gossipcache.pth"
