# shellcheck shell=bash
# Answers --help and -h for the script that sources this file: prints the comment below its first line, and exits.
#
# Source it before anything else. It looks at all of the script's arguments up to `--`. A script that passes arguments
# on gives it only its own: `. help.bash "${1-}"`. If the script has a function `more_help`, its output follows.

answer_help() {
    local argument line
    for argument; do
        case $argument in
            --) return 0 ;;
            --help | -h)
                {
                    read -r line
                    while IFS= read -r line && [[ $line = '#'* ]]; do
                        printf '%s\n' "${line:2}"
                    done
                } < "$0"
                if declare -F more_help > /dev/null; then more_help "$@"; fi
                exit 0
                ;;
        esac
    done
}

answer_help "$@"
