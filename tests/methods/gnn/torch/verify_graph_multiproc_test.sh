#!/usr/bin/env bash
# verify on a graph over two processes.
set -uo pipefail
source "$(dirname "$0")/../../../processes/common.sh"
source tests/processes/verifying.sh

config=$work/graph.toml
cat > "$config" << 'END'
[model]
name = "gcnii"
layers = 4
width = 8
[data]
name = "communities"
nodes = 200
features = 6
[parallel]
workers = 4
END
engine=gloo
ends "partition" 0 '^equal'
ends "pipegcn" 0 '^equal' --set parallel.graph=pipegcn --set graph.smoothing=both
ends "the hybrid" 0 '^equal' --set parallel.graph=gnnpipe --set parallel.stages=2 \
  --set parallel.microbatches=3
exit $((failed > 0))
