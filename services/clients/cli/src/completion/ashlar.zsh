#compdef ashlar
# Zsh completion for ashlar.

_ashlar() {
    if [[ $words[CURRENT] == '~'* ]]; then
        _files
        return
    fi
    local line value entry
    local -a finished unfinished typed=("${(@Q)words[1,CURRENT]}")
    typed=("${(@)typed/#\~\//$HOME/}")
    for line in ${(f)"$($typed[1] complete -- "${typed[@]}" 2> /dev/null)"}; do
        value=${line%%$'\t'*}
        entry=${value//:/\\:}
        [[ $line == *$'\t'* ]] && entry+=:${line#*$'\t'}
        if [[ $value == *[/@] ]]; then
            unfinished+=($entry)
        else
            finished+=($entry)
        fi
    done
    _describe value finished -- unfinished -S ''
}

if [[ $funcstack[1] == _ashlar ]]; then
    _ashlar "$@"
else
    compdef _ashlar ashlar
fi
