#!/usr/bin/env bash
# millrace export and millrace predict on finished runs.
images=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../released/af943dd/images")
examples=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../../../examples")
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

# ends STATUS PATTERN ARGUMENTS...: the output, on one line, must match PATTERN (grep -E).
ends() {
  local expected=$1 pattern=$2 status
  shift 2
  "$MILLRACE" "$@" > out 2>&1
  status=$?
  [[ $status == "$expected" ]] || complain "$*: status $status, expected $expected"
  tr -d '\n' < out | grep -qE "$pattern" || complain "$*: expected $pattern, found $(head -c 400 out)"
}

# zeros FILE NAME SHAPE BYTES: a safetensors file with one float32 tensor.
zeros() {
  {
    printf '\200\0\0\0\0\0\0\0%-128s' "{\"$2\": {\"dtype\": \"F32\", \"shape\": [$3], \"data_offsets\": [0, $4]}}"
    head -c "$4" /dev/zero
  } > "$1"
}

ends 0 'trained' train run.toml --run-dir run --set train.momentum=0.9

ends 0 'wrote run/model.safetensors: .* at step 20' export run
grep -qa '"format": "pt"' run/model.safetensors || complain "export: no format in the metadata"
grep -qa '"linear1.weight"' run/model.safetensors || complain "export: a weight is missing"
! grep -qa '/velocity' run/model.safetensors || complain "export: optimizer state was written"
ends 0 '"path": "a.safetensors",.*"step": 20,' export run --out a.safetensors --json
cmp -s a.safetensors run/model.safetensors || complain "export: --out wrote other bytes"
ends 0 'at step 10' export run/checkpoints/step-00000010 b.safetensors
ends 0 'wrote shards/model.safetensors.index.json: 6 tensors in 1 shard,' export run --out shards/
cmp -s a.safetensors shards/model-00001-of-00001.safetensors || complain "export: a single shard has other bytes"
ends 0 '"shards": 6' export run shards --max-shard-bytes 1 --json
ends 2 'whole number of 1 or more' export run --max-shard-bytes 0
ends 0 'this plan' train run.toml --dry-run --profile run/profile.json
ends 2 'run/profile.json: .*another shape' train run.toml --dry-run --profile run/profile.json --set model.width=8
ends 2 'found nothing there' export no/such/run
ends 2 'cannot write' export run --out no/such/folder/a.safetensors

zeros x.safetensors x '3, 1, 4, 4' 192
zeros wide.safetensors x '1, 1, 4, 5' 80
zeros none.safetensors x '0, 1, 4, 4' 0
ends 0 'x.safetensors\[2\]: class [0-3], probability 0\.' predict run x.safetensors
ends 0 '"predictions": .*"sample": 2,.*"probability": 0\..*"path": "y.safetensors"' \
  predict run x.safetensors x.safetensors --out y.safetensors --json
grep -qa '"output0": {"dtype": "F32", "shape": \[6, 4\]' y.safetensors || complain "predict: wrong --out"
ends 2 'wide.safetensors' predict run wide.safetensors
ends 2 'would overwrite' predict run x.safetensors --out ./x.safetensors
ends 2 'would overwrite' export run run/checkpoints/step-00000020/tensors.safetensors --max-shard-bytes 99
ends 2 'at least one sample' predict run none.safetensors
ends 2 'no tensor is named' predict run a.safetensors
ends 2 'cannot read single files' predict run run.toml
ends 2 'found nothing there' predict run missing.png
ends 0 '"repeats": 4,.*"batch": 2,.*"p99_s": [0-9].*"batch": 50,.*"samples_per_s": [1-9]' \
  predict run x.safetensors --benchmark --batches 2,50 --repeats 4 --json
ends 2 'wide.safetensors' predict run wide.safetensors --benchmark
ends 2 'takes one FILE' predict run x.safetensors x.safetensors --benchmark

# The files that only training reads may be lost or damaged.
mkdir side
schedule=gpipe
if has_methods; then
  schedule=side/gpipe.sched
fi
cp "$examples/schedules/gpipe.sched" a.safetensors run/{plan,cluster,profile}.json side
ends 0 'trained' train run.toml --run-dir files --plan side/plan.json --profile side/profile.json \
  --set parallel.schedule=$schedule --set parallel.cluster=side/cluster.json \
  --set train.init_weights=side/a.safetensors
! has_methods || ends 2 'would overwrite' export files side/gpipe.sched
ends 0 'class' predict files x.safetensors --out before.safetensors
rm -r side/* "$MILLRACE_CACHE"
echo '{' > side/plan.json
ends 0 'class' predict files x.safetensors --out after.safetensors
cmp -s before.safetensors after.safetensors || complain "predict: other outputs without the side files"
ends 0 'at step 20' export files
ends 0 'accuracy' eval files

printf '[model]\nname = "mlp"\ndepth = 2\nwidth = 8\n[data]\nname = "image-folder"\npath = "%s"\n[train]\nbatch = 8\n' \
  "$images" > images.toml
ends 0 'trained' train images.toml --run-dir images
ends 0 '/0.png: class [0-9].*/1.png: class [0-9]' predict images "$images/0.png" "$images/1.png"
ends 2 'expected a PNG or JPEG' predict images run.toml

printf '[model]\nname = "gpt"\nlayers = 1\nwidth = 16\nheads = 2\nlength = 8\n[data]\nname = "text"\npath = "corpus.txt"\nlength = 8\n[train]\nbatch = 4\n' \
  > text.toml
cp run.toml corpus.txt
printf 'abc' > short.txt
ends 0 'trained' train text.toml --run-dir text
rm corpus.txt
ends 0 'run.toml: class [0-9]+ `.+`, probability' predict text run.toml
ends 2 'at least data.length = 8 bytes' predict text short.txt
finish "export and predict work"
