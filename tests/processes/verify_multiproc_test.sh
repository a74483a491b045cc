#!/usr/bin/env bash
# verify over two processes: each kind of reference, float32, codecs, and a difference's status.
set -uo pipefail
source "$(dirname "$0")/common.sh"
source tests/processes/verifying.sh

replicas=(--set parallel.stages=1 --set parallel.replicas=3)
for engine in $(engines); do
  ends "flush" 0 "^covered: 2 processes over $engine"
  ends "no flush" 0 '^reference: .*bit for bit' --set parallel.schedule=pipedream --set parallel.microbatches=1
  ends "a rule" 0 '^equal' "${replicas[@]}" --set parallel.rule=easgd --set rule.tau=2
  ends "float32" 0 '^covered: .* in float32' "${replicas[@]}" --as-configured
  for codec in bf16 quantize8; do
    ends "$codec" 0 "^covered: codec $codec" "${replicas[@]}" --as-configured --set parallel.codec=$codec
  done
  buckets=(--set parallel.bucket_bytes=4096)
  ends "buckets and a codec" 0 "^covered: codec quantize8" "${replicas[@]}" "${buckets[@]}" \
    --as-configured --set parallel.codec=quantize8
  ends "a fault under buckets" 1 '^NOT equal' "${replicas[@]}" "${buckets[@]}" --break scale
  ends "a fault under a codec" 1 '^NOT equal' "${replicas[@]}" --as-configured \
    --set parallel.codec=quantize8 --break scale
  ends "a codec on weights" 2 'does not support rule local-sgd with a codec' "${replicas[@]}" \
    --as-configured --set parallel.codec=bf16 --set parallel.rule=local-sgd
done

((failed == 0)) || { echo "$failed checks failed" >&2; exit 1; }
echo "verify works across processes"
