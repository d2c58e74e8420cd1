# Runs commands, such as those of $guide, on the machines of machines.sh.

# run MACHINE COMMAND     Logs the command and its output, which it also leaves in $output. The command must succeed.
run() {
    local status=0
    log "$1# $2"
    output=$(on "$1" "$2") || status=$?
    [ -z "$output" ] || printf '%s\n' "$output"
    [ $status = 0 ] || fail "the command failed"
}

# expect MACHINE COMMAND PATTERN     The command must succeed, and print a match.
expect() {
    run "$1" "$2"
    [[ $output =~ $3 ]] || fail "the output does not match: $3"
}

# refused MACHINE COMMAND PATTERN     The command must fail, and print a match.
refused() { expect "$1" "! $2" "$3"; }

# commands_under HEADING     Prints the commands of the `sh` blocks between a heading of $guide and the next one.
#
# The commands after `# On every node` are repeated for each of $SERVERS.
commands_under() {
    awk -v heading="$1" -v servers="${SERVERS[*]-}" '
        function repeat(    names, count, i) {
            count = split(servers, names)
            for (i = 1; i <= count && repeated != ""; i++) printf "# On %s\n%s", names[i], repeated
            repeated = ""
            is_repeated = 0
        }
        /^ *```/ { repeat(); is_code = /```sh$/; next }
        /^##+ / { is_wanted = substr($0, length($1) + 2) == heading }
        !is_wanted || !is_code { next }
        { sub(/^ */, "") }
        /^# On / { repeat() }
        /^# On every node$/ { is_repeated = 1; next }
        { if (!sub(/\\$/, "")) $0 = $0 "\n" }
        is_repeated { repeated = repeated $0; next }
        { printf "%s", $0 }' "$guide"
}

# follow HEADING [SED-SCRIPT]     Runs the commands under a heading, and leaves all their output in $transcript.
#
# The script replaces placeholders. Commands run on $HOST until a line such as `# On node1` names another machine.
# As a reader would, this takes the TOKEN of `cluster join` from the output of `cluster token`.
follow() {
    local commands command machine=$HOST tokens=()
    mapfile -t commands < <(commands_under "$1" | sed "${2-}")
    [ ${#commands[@]} != 0 ] || fail "the guide has no commands under: $1"
    transcript=
    for command in "${commands[@]}"; do
        if [[ $command =~ ^'# On '(.*) ]]; then
            machine=${BASH_REMATCH[1]}
        elif [[ $command =~ ^scp\ (.*)\ (.*):$ ]]; then
            log "$machine# $command"
            HOST=${BASH_REMATCH[2]} copy_to_host "$machine" "${BASH_REMATCH[1]}"
        elif [ "$command" = 'ashlar cluster join TOKEN' ]; then
            run "$machine" "${command/TOKEN/${tokens[0]}}"
            tokens=("${tokens[@]:1}")
        else
            run "$machine" "$command"
            transcript+=$output$'\n'
            [[ $command != *'cluster token'* ]] || mapfile -t tokens < <(grep -o '[^ ]*:4421/[^ ]*' <<< "$output")
        fi
    done
}

# printed PATTERN     The last `follow` must have printed a match.
printed() { [[ $transcript =~ $1 ]] || fail "the commands printed nothing that matches: $1"; }
