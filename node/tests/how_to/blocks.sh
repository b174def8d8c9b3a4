# Runs the marked blocks of the text in `page` on the hosts of hosts.sh.

# Runs the commands that have been collected, on each host.
flush() {
    for name in $hosts; do [ -z "$commands" ] || run "$name" "$commands"; done
    commands=
}

# Collects one line of a block, with the effects of its comment.
collect() {
    local line=$1
    [[ $line != 'pontoon token create'* ]] || line="${line%% #*} > \$WORLD/home/token"
    if [[ $1 =~ \ \#.*exits\ with\ ([0-9]+)($|[:,]) ]]; then
        line="code=0; ${line%% #*} || code=\$?; [ \$code = ${BASH_REMATCH[1]} ]"
    elif [[ $1 == *' #'*'until Ctrl-C'* ]]; then
        line="timeout -s INT 3 ${line%% #*} || [ \$? = 124 ]"
    fi
    if [[ $1 =~ \ \#\ on\ (edge-[0-9]) ]]; then
        local own=${BASH_REMATCH[1]}
        flush
        run "$own" "$line"
    else
        commands+=$line$'\n'
    fi
}

hosts= language= commands=
while read -r line; do
    case $language:$line in
    ?*:'```') flush; hosts= language= ;;
    sh:*) collect "$line" ;;
    console:'$ '*) collect "${line#'$ '}" ;;
    console:*) [[ $commands != *$'\\\n' ]] || collect "$line" ;;
    toml:*) echo "$line" >> "$WORLD/home/example.toml" ;;
    :'```toml') language=toml; : > "$WORLD/home/example.toml" ;;
    :'```sh' | :'```console') [ -z "$hosts" ] || language=${line#'```'} ;;
    :'<!-- run: '*' -->') hosts=${line:10:-4} ;;
    :'<!-- given '*': '*' -->')
        line=${line:11:-4}
        hosts=${line%%: *} commands=${line#*: }
        flush
        hosts=
        ;;
    esac
done <<< "$page"
