#!/bin/sh
# Turn the working directory, a copy that has only our package, into a virtualenv.
set -e
# The caches would be in the home, which may be full.
export PATH="$PATH:$HOME/.local/bin" UV_NO_WRAP=1 UV_NO_CACHE=1 PIP_NO_CACHE_DIR=1
set -- --quiet --only-binary :all: --requirement requirements.txt

# install.sh reads this exit status.
no_space=103

is_usable='import sys, ensurepip; sys.exit(sys.version_info < (3, 15))'
if command -v uv; then
    uv venv --no-project --allow-existing --python '>=3.15' .
    install_packages() { uv pip install --python bin/python "$@"; }
else
    # RHEL and Ubuntu keep `python3` old, and install later versions beside it. The newest is the
    # most likely to have wheels for our versions.
    for python in python3 python3.15 ''; do
        if [ -z "$python" ]; then
            echo 'it has neither uv nor Python 3.15 or newer with venv'
            exit 1
        fi
        "$python" -I -c "$is_usable" 2>/dev/null && break
    done
    "$python" -I -m venv .
    install_packages() {
        bin/python -I -m pip install --disable-pip-version-check --no-compile "$@"
    }
fi
# Our versions may not exist for the host's Python. Then any that pyproject.toml allows will do.
if ! log=$(install_packages "$@" --constraint constraints.txt 2>&1) &&
    ! log=$(install_packages "$@" 2>&1); then
    echo "$log" | grep -m 1 -e 'No space left' -e 'quota exceeded' && exit $no_space
    # pip says the same whether the index lacks a version or is out of reach.
    if PIP_RETRIES=0 install_packages --dry-run --no-deps trio >/dev/null 2>&1; then
        # The last line of pip is only a link to its manual.
        cause=$(echo "$log" | grep -m 1 ^ERROR || echo "$log" | tail -n 1)
        echo "$(bin/python --version): $cause"
    else
        echo 'it cannot reach a package index'
    fi
    exit 1
fi
echo ../../../packages >"$(echo lib/python*/site-packages)/gossipcache.pth"
