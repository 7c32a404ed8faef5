# bash completion for metalk8s-expand

_metalk8s_expand() {
    # The build adds each function with its arguments.
    local -A arguments=()
    # COMP_WORDS is of no use here, because bash splits it at every "=".
    local line=${COMP_LINE:0:COMP_POINT}
    local current=${line##*[[:space:]]}
    local candidates="${!arguments[*]} --help --version"
    local word words

    if [[ $current == [a-z]*-* ]]; then
        candidates=${candidates//_/-}
    fi
    read -ra words <<<"${line%"$current"}"
    for word in "${words[@]:1}"; do
        word=${word//-/_}
        if [[ ${arguments[$word]+known} ]]; then
            candidates="${arguments[$word]} --help --out=json"
            break
        elif [[ $word == salt* ]]; then
            candidates=
            break
        fi
    done

    mapfile -t COMPREPLY < <(compgen -W "$candidates" -- "$current")
    if [[ ${COMPREPLY[0]-} == *= ]]; then
        compopt -o nospace 2>/dev/null
    fi
    if [[ $current == *=* && $COMP_WORDBREAKS == *=* ]]; then
        COMPREPLY=("${COMPREPLY[@]#*=}")
    fi
}

complete -F _metalk8s_expand metalk8s-expand
