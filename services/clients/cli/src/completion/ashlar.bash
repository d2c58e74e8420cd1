# Bash completion for ashlar.

_ashlar() {
    # COMP_WORDS is also split at @, : and =, which occur in names.
    local line=${COMP_LINE:0:COMP_POINT} words candidate _
    # shellcheck disable=SC2162 # A backslash escapes a space.
    read -a words <<< "$line"
    [[ $line == *[^\\]' ' ]] && words+=('')
    words=("${words[@]/#\~\//$HOME/}")
    # Bash replaces only $2, the part of the word after such a character.
    local typed=${2//\\/}
    local kept=${words[-1]%"${typed/#\~\//$HOME/}"}
    COMPREPLY=()
    while IFS=$'\t' read -r candidate _; do
        printf -v candidate %q "${candidate#"$kept"}"
        COMPREPLY+=("$candidate")
    done < <("${words[0]}" complete -- "${words[@]}" 2> /dev/null)
    [[ ${COMPREPLY[0]-} == *[/@] ]] && compopt -o nospace 2> /dev/null
    return 0
}

complete -F _ashlar ashlar
