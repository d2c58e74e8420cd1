#!/bin/sh
# Wraps a command that the plugin runs, and kills the plugin twice: once before the command starts, and once after it
# completes but before the plugin sees the result.
program=${0##*/}

# once WHEN
once() {
    if mkdir "/kills/$program-$1"; then
        kill -9 "$(cat /csi.pid)"
        exit 1
    fi 2> /dev/null
}

once before
status=0
"/usr/bin/$program" "$@" || status=$?
once after
exit $status
