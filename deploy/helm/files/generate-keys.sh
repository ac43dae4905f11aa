#!/bin/sh
# generate-keys SECRET 'KEY…': gives each key that the Secret lacks a random value. It runs in a pod.
set -eu

account=/var/run/secrets/kubernetes.io/serviceaccount
url=https://kubernetes.default.svc/api/v1/namespaces/$(cat $account/namespace)/secrets/$1
call() { curl -fsS --max-time 30 --cacert $account/ca.crt -H "Authorization: Bearer $(cat $account/token)" "$url?pretty=false" "$@"; }

for key in $2; do
    secret=$(call)
    case $secret in *"\"$key\":\""*) continue ;; esac

    # With the version, the request fails if another pod has stored a key in the meantime.
    version=$(echo "$secret" | grep -o '"resourceVersion":"[^"]*"')
    value=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
    echo "{\"metadata\": {$version}, \"stringData\": {\"$key\": \"${value:?}\"}}" |
        call -X PATCH -H 'Content-Type: application/merge-patch+json' -d @- -o /dev/null
    echo "generated the key $key"
done
