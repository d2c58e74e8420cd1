# The download cache of the scripts in this directory: $ASHLAR_CACHE, by default ~/.cache/ashlar.

cache=${ASHLAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/ashlar}

# Prints a short hash of the arguments, for the name of an entry that depends on them.
cache_key() {
    printf '%s' "$@" | sha256sum | head -c 12
}

# Sets $cached to the path of the entry NAME. If that is missing, first calls FUNCTION, which creates it as
# $work/cached in the temporary directory $work. Concurrent callers wait for each other.
#
# Usage: cache_entry NAME FUNCTION
cache_entry() {
    cached=$cache/$1
    mkdir -p "$cache"
    (
        flock 9
        [ ! -e "$cached" ] || exit 0
        echo "${0##*/}: fetching $cached"
        # Left by a caller that was killed.
        rm -rf "$cached".part.*
        work=$(mktemp -d "$cached.part.XXXXXX")
        trap 'rm -rf "$work"' EXIT
        "$2"
        mv -T "$work/cached" "$cached"
    ) 9> "$cached.lock" >&2
}
