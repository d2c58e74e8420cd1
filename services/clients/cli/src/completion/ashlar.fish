# Fish completion for ashlar.

function __ashlar_complete
    set -l before (commandline --current-process --cut-at-cursor --tokenize)
    set -l current (commandline --current-token --cut-at-cursor)
    ashlar complete -- $before "$current" 2>/dev/null
end

complete --command ashlar --no-files --keep-order --arguments '(__ashlar_complete)'
