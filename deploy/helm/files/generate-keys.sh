#!/bin/sh
# generate-keys SECRET 'KEY…' [NAMESPACE/KEY…]: gives each key that the Secret lacks a random value, and copies keys to the
# Secrets of that name in other namespaces. It runs in a pod.
set -eu

account=/var/run/secrets/kubernetes.io/serviceaccount
own=$(cat $account/namespace) name=$1 keys=$2
shift 2

# call NAMESPACE [OPTION…]
call() {
    url="https://kubernetes.default.svc/api/v1/namespaces/$1/secrets/$name?pretty=false"
    shift
    curl -fsS --max-time 30 --cacert $account/ca.crt -H "Authorization: Bearer $(cat $account/token)" "$url" "$@"
}
patch() { call "$1" -X PATCH -H 'Content-Type: application/merge-patch+json' -d @- -o /dev/null; }

# Prints the member of the Secret's data that has this key. A label may have the same name.
member() { echo "$secret" | grep -o '"data":{[^}]*}' | grep -o "\"$1\":\"[^\"]*\""; }

for key in $keys; do
    secret=$(call "$own")
    if member "$key" >/dev/null; then continue; fi

    # With the version, the request fails if another pod has stored a key in the meantime.
    version=$(echo "$secret" | grep -o '"resourceVersion":"[^"]*"')
    value=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
    echo "{\"metadata\": {$version}, \"stringData\": {\"$key\": \"${value:?}\"}}" | patch "$own"
    echo "generated the key $key"
done

for copy in "$@"; do
    secret=$(call "$own")
    data=$(member "${copy#*/}")
    echo "{\"data\": {$data}}" | patch "${copy%/*}"
    echo "copied the key to $copy"
done
