# Assertion functions, prepended to every guest script.
failures=0
# Abort after this many failures; later ones are usually consequences of the first.
failures_max=8

# not_ok MESSAGE: records a failed check and continues. The script fails when it ends.
not_ok() {
    cat /tmp/check.out
    echo "@not-ok $1"
    failures=$((failures + 1))
    [ $failures -lt $failures_max ] || exit 1
}

# check NAME COMMAND...: the command must succeed; its output is shown only if it does not.
check() {
    check_name=$1
    shift
    check_status=0
    "$@" > /tmp/check.out 2>&1 || check_status=$?
    if [ $check_status = 0 ]; then
        echo "@ok $check_name"
    else
        not_ok "$check_name: '$*' exited with $check_status"
    fi
}

# refused NAME COMMAND...: the command must fail.
refused() {
    check_name=$1
    shift
    if "$@" > /tmp/check.out 2>&1; then
        not_ok "$check_name: '$*' succeeded"
    else
        echo "@ok $check_name"
    fi
}

# equal NAME ACTUAL EXPECTED
equal() {
    if [ "$2" = "$3" ]; then
        echo "@ok $1"
    else
        : > /tmp/check.out
        not_ok "$1: is '$2', expected '$3'"
    fi
}

# eventually NAME COMMAND...: retries the command for about a minute. Aborts the script on timeout, because later steps
# depend on it.
eventually() {
    check_name=$1
    shift
    tries=0
    until "$@" > /tmp/check.out 2>&1; do
        tries=$((tries + 1))
        if [ $tries -ge 300 ]; then
            not_ok "$check_name: '$*' did not succeed within a minute"
            exit 1
        fi
        sleep 0.2
    done
    echo "@ok $check_name"
}

# request WORDS...: sends a request to the test, waits, and prints the response.
request() {
    echo "@request $*" > /dev/ttyS1
    read -r answer < /dev/ttyS1
    echo "$answer"
}
