#!/bin/bash
# Sign the certificate signing requests from keys.sh with the cluster's CAs. Runs on the bootstrap node.
# Usage: sign.sh <REQUESTS.tar >CERTIFICATES.tar
set -euo pipefail
pki=/etc/kubernetes/pki
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
tar -xf -
find . -name '*.csr' | while read -r csr; do
    case "$csr" in
        ./etcd/* | ./apiserver-etcd-client.csr) ca=etcd/ca ;;
        ./front-proxy-client.csr) ca=front-proxy-ca ;;
        *) ca=ca ;;
    esac
    openssl x509 -req -in "$csr" -out "${csr%.csr}.crt" -CA "$pki/$ca.crt" -CAkey "$pki/$ca.key" -days 365 \
        -copy_extensions copyall 2>/dev/null
done
find . -name '*.crt' -print0 | tar --null --files-from=- -cf -
