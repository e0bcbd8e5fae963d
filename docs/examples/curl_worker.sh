#!/bin/sh
# A worker that needs only curl. It runs COMMAND for each event, with the pull's JSON on stdin.
# Usage: curl_worker.sh http://localhost:8080/api/v1/topics/orders/groups/billing COMMAND...
group=$1
shift

post() {
    # The token goes through stdin, because other users can read a command line.
    printf '%s\n' "${CHRONOS_TOKEN:+authorization: Bearer $CHRONOS_TOKEN}" |
        curl -sS --fail-with-body --max-time 90 -H @- -H 'content-type: application/json' \
            "$group/$1" -d "$2"
}

while :; do
    reply=$(post pull '{"wait": "20s"}') || { printf '%s\n' "$reply" >&2; sleep 1; continue; }
    case $reply in *'"receipt":"'*) ;; *) continue ;; esac
    receipt=${reply#*'"receipt":"'} # With jq: jq -r '.events[0].receipt'
    receipt=${receipt%%'"'*}
    if printf '%s\n' "$reply" | "$@"; then
        post ack "{\"receipts\": [\"$receipt\"]}" >&2
    else
        post nack "{\"receipts\": [\"$receipt\"], \"reason\": \"exit status $?\"}" >&2
    fi
done
