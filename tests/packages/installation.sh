# Checks of an installed Millrace. Sourced in the repository root; it moves to a temporary folder.
root=$PWD
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export MILLRACE_CACHE=$work/cache

cd "$work"
cp "$root"/tests/programs/own_layer.{cc,toml} "$root/examples/fashion_mnist.toml" .
cat > CMakeLists.txt << 'END'
cmake_minimum_required(VERSION 4.4)
project(own CXX)
find_package(millrace REQUIRED)
add_executable(own_layer own_layer.cc)
target_link_libraries(own_layer PRIVATE millrace::millrace)
END

expect_two_processes() {  # RUN_DIR
  grep -q '"process": 1' "$1/trace.json"
}

try_installation() {  # NAME MILLRACE CMAKE_PREFIX
  "$2" train fashion_mnist.toml --set train.max_steps=20 --run-dir "$1-one"
  "$2" train fashion_mnist.toml --set train.max_steps=20 --run-dir "$1-two" -n 2 --processes 2
  expect_two_processes "$1-two"
  "$2" train own_layer.toml --set model.name=mlp --run-dir "$1-mpi" --processes 2 --backend mpi
  CUDA_VISIBLE_DEVICES='' "$2" train fashion_mnist.toml --set train.device=cuda 2> refusal || true
  grep -q 'no GPU is visible' refusal
  "$2" doctor > doctor
  grep -q '^backends.*nccl' doctor
  cmake -S . -B "$1-build" -DCMAKE_PREFIX_PATH="$3"
  cmake --build "$1-build"
  "$1-build/own_layer" train own_layer.toml --run-dir "$1-own" --processes 2
  expect_two_processes "$1-own"
}

try_python() {  # NAME
  try_installation "$1" env/bin/millrace "$(env/bin/python -c 'import millrace; print(millrace.cmake_prefix_path)')"
  env/bin/python - "$1" << 'END'
import sys, millrace
for processes in (None, 2):
    done = millrace.train("fashion_mnist.toml", processes=processes,
                          overrides={"train.max_steps": 20, "parallel.workers": 2},
                          run_dir=f"{sys.argv[1]}-python-{processes}")
    assert done["steps"] == 20, done
END
  expect_two_processes "$1-python-2"
}

try_readme() {
  awk '/^```python/ { inside = 1; next } inside && /^```/ { exit } inside' "$root/README.md" > tune.py
  env/bin/pip install --quiet --no-compile --constraint "$root/requirements/tests.txt" transformers
  rm -rf tuned
  env/bin/millrace run --processes 2 tune.py 2>&1 | tee printed
  test "$(grep -c '^  host ' printed)" = 2
  grep -q '^loss [0-9]' printed
  test -s tuned/model.safetensors
}
