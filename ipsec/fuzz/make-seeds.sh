#!/bin/sh
# Makes the seeds of the targets in files.rs with OpenSSL 3.0. The keys protect nothing.
set -e
cd "$(dirname "$0")/corpus"
mkdir -p ocsp key_file pkcs12 age_file
t=$(mktemp -d)
trap 'rm -r "$t"' EXIT
ca=../authority.pem
pass='pass:correct horse battery staple'
old='-provider legacy -provider default'
openssl req -x509 -config /dev/null -days 36500 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout "$t/key" -out "$t/cert" \
    -subj /CN=responder -addext extendedKeyUsage=OCSPSigning -CA $ca -CAkey $ca

# Writes a response, and its signed part alone.
respond() {
    name=$1; shift
    openssl ocsp -index "$t/index" -CA $ca -issuer $ca -serial 0x80 -serial 0x81 -noverify -respout "ocsp/$name" "$@" >/dev/null
    openssl asn1parse -inform der -in "ocsp/$name" -strparse 26 -strparse 4 -noout -out "ocsp/$name-signed"
}
printf 'V\t491231000000Z\t\t81\tunknown\t/CN=a\n' >"$t/index"
respond good -rsigner $ca -no_nonce -ndays 36000
respond nonce -rsigner $ca -resp_key_id -resp_no_certs
printf 'R\t491231000000Z\t250101000000Z,keyCompromise\t81\tunknown\t/CN=a\n' >"$t/index"
respond delegated -rsigner "$t/cert" -rkey "$t/key" -no_nonce

cat $ca "$t/cert" >key_file/chain
openssl genrsa 2048 | openssl rsa -traditional -outform der -out key_file/pkcs1
openssl ec -in "$t/key" -outform der -out key_file/sec1
openssl ec -in "$t/key" -aes128 -passout "$pass" -out key_file/dek-info
openssl pkey -in "$t/key" -pubout -outform der -out key_file/public
openssl crl2pkcs7 -nocrl -certfile $ca -certfile "$t/cert" -outform der -out key_file/pkcs7
pkcs8() { openssl pkcs8 -topk8 -in "$t/key" -passout "$pass" -iter 2 "$@"; }
pkcs8 -out key_file/pkcs8-pem
pkcs8 -v2 des3 -outform der -out key_file/pbes2
pkcs8 -v1 PBE-MD5-DES $old -outform der -out key_file/pbes1

# Without a MAC, a mutated file reaches the parser of the bags.
pkcs12() { openssl pkcs12 -export -in "$t/cert" -inkey "$t/key" -passout "$pass" -iter 2 "$@"; }
pkcs12 -out pkcs12/mac
pkcs12 -nomac -certpbe aes-256-cbc -out pkcs12/aes
pkcs12 -nomac -legacy -certpbe PBE-SHA1-RC2-40 -out pkcs12/legacy
pkcs12 -nomac -keypbe NONE -certpbe NONE -certfile $ca -out pkcs12/plain

cp ../../../node/cli/tests/golden/backup.v1.age age_file/backup
