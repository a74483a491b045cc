#!/usr/bin/env bash
# The ordinary Python tests, on the wheel for the older PyTorch and Python 3.13. Arguments go to pytest.
set -euo pipefail
source scripts/toolchain.sh
folder=$PWD/build/older-torch
conda_environment python-3.13 python=3.13 pip
[[ -x $folder/bin/pip ]] || build/toolchain/python-3.13/bin/python -m venv "$folder"
source "$folder/bin/activate"
pip install --quiet --no-compile -r requirements/older.txt

rm -rf "$folder/dist"
PYTHONS='' scripts/build_wheel.sh "$folder/dist"
pip install --quiet --force-reinstall --no-deps "$folder"/dist/*.whl
installed=$(python -c 'import millrace; print(millrace.cmake_prefix_path)')

# The tests look for the mock GPU and its driver next to the program's folder.
cmake -S . -B build/older-mocks -G Ninja -DMILLRACE_{TESTS,PYTHON}=ON "-DPython_EXECUTABLE=$(type -P python)"
cmake --build build/older-mocks --target millrace_mock_{device,driver}
ln -sfn "$PWD/build/older-mocks/tests" "$installed/tests"

MILLRACE=$installed/bin/millrace python -I -m pytest tests/python -rfEs --ignore-glob='*_slow.py' "$@"
