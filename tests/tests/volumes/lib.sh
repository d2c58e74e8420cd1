# Functions for background verification. Requires ../linux_host/lib.sh.

# verify_until FILE DISK SIZE: writes and verifies the first SIZE bytes in a loop until FILE exists.
verify_until() {
    until [ -e "$1" ]; do
        fio_verify "$2" "$3" --bsrange=4k-32k || return 1
    done
}

# wait_ok PID OUTPUT_FILE: waits for a background job and prints its output if it failed.
wait_ok() {
    wait "$1" || {
        wait_status=$?
        cat "$2"
        return $wait_status
    }
}
