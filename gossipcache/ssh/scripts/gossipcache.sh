#!/bin/sh
# `bin/gossipcache` in a copy.
exec "${0%/*}/python" -I -m gossipcache "$@"
